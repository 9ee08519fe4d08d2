// The Spokes page: a broadcast, connected spokes with their paths and lag, and recent disconnects.
import { broadcast } from "./broadcast.js";
import { bytes, count, h, heading, moment, nodeIds, numbers, searchField, table } from "./dom.js";

const path = row => (row.transport === "iroh" ? row.path : row.transport);
const names = { title: "Name", value: row => (row.hub_name ? `${row.name} at ${row.hub_name}` : row.name), width: 2 };

export function spokes(page) {
  const { watch, about } = page, search = searchField("Search spokes", about), picture = broadcast(page, search), left = departures(search);
  const here = table("Spokes", [
    names,
    nodeIds,
    { title: "Release", value: row => row.release },
    { title: "Path", value: path },
    numbers("Round trip", "rtt_ms", ms => (ms ? `${count(ms)} ms` : "")),
    numbers("Silent", "silent_for", seconds => (seconds ? `${Math.round(seconds)} s` : ""), "warn"),
    numbers("Operations", "operations"),
    numbers("Queued", "queued_bytes", bytes),
    numbers("Backlog", "lagging", count, "warn"),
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
