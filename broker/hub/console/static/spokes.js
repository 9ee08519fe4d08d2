// The Spokes page: connected spokes with their paths and lag, and recent disconnects.
import { bytes, count, prepareCanvas, h, heading, moment, nodeIds, numbers, searchField, set, table } from "./dom.js";

const TONES = { direct: "good", relay: "other", websocket: "accent", behind: "bad" };
const MAX_LABELLED_SPOKES = 16; // with more spokes than this, the map omits lines and names
const GOLDEN_ANGLE = 2.39996;
const path = row => (row.transport === "iroh" ? row.path : row.transport);
const names = { title: "Name", value: row => (row.hub_name ? `${row.name} at ${row.hub_name}` : row.name), width: 2 };

export function spokes({ watch, about }) {
  const search = searchField("Search spokes", about), picture = map(search), left = departures(search);
  const here = table("Spokes", [
    names,
    nodeIds,
    { title: "Path", value: path },
    numbers("Round trip", "rtt_ms", ms => (ms ? `${count(ms)} ms` : "")),
    numbers("Silent", "silent_for", seconds => (seconds ? `${Math.round(seconds)} s` : ""), "warn"),
    numbers("Operations", "operations"),
    numbers("Queued", "queued_bytes", bytes),
    numbers("Behind", "lagging", count, "warn"),
    numbers("Lost", "dropped", count, "bad"),
  ], { search, empty: "No spoke is connected.", rank: row => 4 * !!row.silent_for + 2 * !!row.lagging + !!row.dropped });
  watch("spokes", { show: all => [picture, here].forEach(view => view.show(all)), fail: here.fail });
  watch("departures", left);
  return [heading("Spokes", search), picture, here, h("h2", "Recent disconnects"), left];
}

export const departures = search => table("Departures", [
  names,
  nodeIds,
  { title: "When", value: row => row.at, text: moment, width: 1.2 },
  { title: "Close code", value: row => row.how.replaceAll("_", " "), tone: row => (/normal|going/.test(row.how) ? "" : "warn"), width: 1.2 },
  { title: "Reason", value: row => row.reason, width: 3.8 },
], { search, empty: "No spoke has disconnected.", rank: row => row.at });

/** Draw the spokes around the hub: in a circle if there are few, otherwise in a spiral. A click searches for a spoke. */
function map(search) {
  let dots = [];
  const under = ({ offsetX, offsetY }) => dots.find(({ x, y, radius }) => Math.hypot(x - offsetX, y - offsetY) < radius + 3)?.row;
  const canvas = h("canvas.map", {
    role: "img",
    ariaLabel: "Map of the spokes in the table below",
    onmousemove: event => (canvas.title = under(event)?.name ?? ""),
    onclick: event => Object.assign(search, { value: under(event)?.node_id ?? "" }).dispatchEvent(new Event("input")),
  });
  const legend = Object.values(TONES).map(tone => h(`span.${tone}`));
  function show(all) {
    const { pen, width, height, colour } = prepareCanvas(canvas), few = all.size <= MAX_LABELLED_SPOKES, [cx, cy] = [width / 2, height / 2];
    const radius = Math.min(6, Math.sqrt((width * height) / all.size) / 5);
    dots = [...all.values()].map((row, at) => {
      const angle = few ? (at / all.size) * 2 * Math.PI + 0.3 : at * GOLDEN_ANGLE;
      const far = few ? 0.78 : Math.sqrt(0.04 + (0.88 * at) / all.size);
      return { row, radius, x: cx + Math.cos(angle) * far * Math.min(cx, 480), y: cy + Math.sin(angle) * far * cy };
    });
    function dot(x, y, size, tone) {
      pen.beginPath();
      pen.arc(x, y, size, 0, 2 * Math.PI);
      Object.assign(pen, { fillStyle: colour(tone) }).fill();
    }
    const label = (text, x, y, tone) => Object.assign(pen, { fillStyle: colour(tone) }).fillText(text, x, y);
    Object.assign(pen, { font: `12px ${getComputedStyle(canvas).fontFamily}`, textAlign: "center", strokeStyle: colour("line"), lineWidth: 1.5 });
    for (const { row, x, y } of dots) {
      if (few) {
        pen.stroke(new Path2D(`M${cx} ${cy}L${x} ${y}`));
        label(row.name.slice(0, width / 30), x, y + (y < cy ? -12 : 21), "text");
      }
      dot(x, y, row.lagging ? radius + 2 : radius, TONES[row.lagging ? "behind" : path(row)] ?? "dim");
    }
    dot(cx, cy, 18, "text");
    label("hub", cx, cy + 4, "card");
    Object.keys(TONES).forEach((kind, at) => {
      set(legend[at], `${count(dots.filter(({ row }) => (kind === "behind" ? row.lagging : path(row) === kind)).length)} ${kind}`);
    });
  }
  return Object.assign(h(".card", canvas, h(".bar.legend", legend)), { show });
}
