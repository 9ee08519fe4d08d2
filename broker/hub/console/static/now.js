// The Now page: alerts with advice, missing devices, figures of the last ten minutes, and recent disconnects.
import { hasFile, score } from "./broadcast.js";
import { bytes, count, duration, prepareCanvas, explain, h, heading, link, moment, nodeIds, rows, set, table } from "./dom.js";
import { steps } from "./event.js";
import { departures } from "./spokes.js";

const FAILED_RANK = 1e10; // later than any Unix time
const MAX_TOPICS = 3; // one dead device can lack every broadcast
const FIGURES = [
  ["spokes", "Spokes", count], ["published", "Events in /s", count], ["delivered", "Events out /s", count],
  ["calls", "Calls /s", count], ["lag", "Loop lag", duration], ["memory", "Memory", bytes],
];

const unreached = ({ counts: { offline = 0, missed = 0 }, states: { gone = 0, stalled = 0 } }) => offline + missed + gone + stalled;
const hasFailed = row => Number(row.step === "failed");
const failed = row => Math.max(unreached(row), row.steps?.failed ?? 0);

export function now({ watch }) {
  const banner = h(".card.alert.dim", "Loading…"), list = h(".stack"), fill = rows(list, alert);
  const figures = FIGURES.map(figure), left = departures(), top = h("", banner), topics = h(".stack"), fillTopics = rows(topics, coverage);
  const missing = devices("Missing devices", row => row.status !== "shut_down", { ...steps, href: row => link("rollouts", row.topic) });
  const off = devices("Shut down cleanly", row => row.status === "shut_down");
  watch("broadcasts", {
    show(all) {
      const troubled = [...all].filter(([, row]) => failed(row)).sort(([, a], [, b]) => failed(b) - failed(a));
      top.hidden = !(topics.hidden = !troubled.length);
      fillTopics(troubled.slice(0, MAX_TOPICS));
    },
  });
  watch("missing", { show: all => [missing, off].forEach(view => view.show(all)) });
  watch("hub", {
    show(all) {
      const { alerts, figures: values } = all.get("hub");
      banner.hidden = alerts.some(one => !one.until);
      set(banner, "Healthy: the hub is ready and no alert is firing.", "card alert good");
      fill(alerts.map(one => [one.name, one]));
      for (const one of figures) one.show(values);
    },
    fail(error) {
      top.hidden = banner.hidden = false;
      set(banner, explain(error), "card alert bad");
    },
  });
  watch("departures", { show: all => left.show([...all].sort(([, a], [, b]) => a.at - b.at).slice(-5)), fail: left.fail });
  return [heading("Now"), top, list, topics, missing, h("h2", "The last ten minutes"), h(".figures", figures), off, h("h2", "Recent disconnects"), left];
}

function coverage() {
  const rollout = h("a", "See the rollout →");
  const title = h("h2"), element = h("section.card.alert.warn", h(".bar", title, rollout, h("a", { href: "#spokes" }, "See the drawing →")));
  const others = ({ gone, shut_down }) => [gone && `${count(gone)} gone since`, shut_down && `${count(shut_down)} shut down`];
  function fill(row) {
    const failures = row.steps?.failed && `${count(row.steps.failed)} failed`;
    set(title, [`${row.topic}: ${score(row)} have it`, failures, ...others(row.states)].filter(Boolean).join(", "));
    Object.assign(rollout, { href: link("rollouts", row.topic), hidden: !hasFile(row) });
  }
  return { element, fill };
}

/** Build a table that names each device once, with a topic that has failed or else the one that it has lacked longest. Failed devices come first, and then the newest. */
function devices(title, belongs, ...more) {
  const all = table(title, [
    { title: "Device", value: row => row.name, href: row => link("spokes", row.name), kind: "wrapped", width: 2 },
    nodeIds,
    { title: "Status", value: row => row.status.replace("_", " ") },
    ...more,
    { title: "Topic", value: row => row.topic, width: 2 },
    { title: "Since", value: row => row.since, text: moment },
  ], { rank: row => hasFailed(row) * FAILED_RANK + row.since });
  const element = h(".stack", { hidden: true }, h("h2", title), all);
  function show(named) {
    const chosen = [...named.values()].filter(belongs).sort((a, b) => hasFailed(a) - hasFailed(b) || b.since - a.since); // the last row of a device stays
    all.show(Object.assign(new Map(chosen.map(row => [row.node_id, row])), { unanswered: named.unanswered }));
    element.hidden = !chosen.length;
  }
  return Object.assign(element, { show });
}

function alert() {
  const title = h("h2"), when = h("span.dim"), what = h("span"), where = h("a");
  const element = h("section", h(".bar", title, when), h("p", what, " ", where));
  function fill({ name, severity, summary, advice, page, since, until }) {
    element.className = `card alert ${until ? "dim" : severity === "page" ? "bad" : "warn"}`;
    set(title, until ? `Resolved: ${name}` : `${severity === "page" ? "Urgent" : "Warning"}: ${summary}`);
    set(when, until ? `${moment(since)} to ${moment(until)}` : `${name} · since ${moment(since)}`);
    set(what, advice);
    set(Object.assign(where, { href: `#${page}`, hidden: !page }), `See ${page} →`);
  }
  return { element, fill };
}

function figure([key, title, text]) {
  const number = h("b", "–"), canvas = h("canvas", { role: "img" });
  function show({ [key]: values }) {
    const { pen, width, height, colour } = prepareCanvas(canvas), peak = Math.max(...values);
    const points = values.length > 1 ? values : [values[0], values[0]];
    set(number, text(values.at(-1)));
    canvas.title = `maximum: ${text(peak)}`;
    points.forEach((value, at) => pen.lineTo((at / (points.length - 1)) * width, height - 1 - (value / (peak || 1)) * (height - 6)));
    Object.assign(pen, { strokeStyle: colour("accent"), fillStyle: colour("accent"), lineWidth: 1.5 }).stroke();
    pen.lineTo(width, height);
    pen.lineTo(0, height);
    Object.assign(pen, { globalAlpha: 0.12 }).fill();
  }
  return Object.assign(h(".card", h("span.dim", title), number, canvas), { show });
}
