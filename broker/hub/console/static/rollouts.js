// The Rollouts page: a topic's newest file, and each device's step and its start, installed version and error.
import { count, explain, h, heading, link, moment, nodeIds, numbers, rows, searchField, set, short, table } from "./dom.js";
import { PARTIAL, STATUSES, STEPS, steps } from "./event.js";

const ANY_AGE = 1e12; // seconds, so that a device is listed however long it has been off
const PAGE_ROWS = 10000;
const MIN_PAUSE = 2e3; // milliseconds between two readings of the receipts
const MAX_PAUSE = 60e3;
const IDLE_FACTOR = 10; // a pause is this many times as long as a reading, which spares the hub of a large fleet
const STEP_ORDER = Object.keys(STEPS);
const HIDDEN = { failed: "Only administrators see the error.", postponed: "Only administrators see the reason." };
const DELETED = "The hub no longer has this file, because of a purge or retention. Send it again, or another one.";

const versionName = ({ label, sha256 }) => (label ? `${label} (${short(sha256)})` : short(sha256));
const versionColumns = [
  { title: "Installed version", value: row => (row.installed ? versionName(row.installed) : "unknown"), tone: row => (row.installed ? "" : "dim"), kind: "wrapped", width: 2 },
  { title: "Version sent", value: row => row.installed?.sent_at, text: moment, kind: "wrapped", width: 1.3 },
];

export function rollouts(page) {
  const { watch, about } = page;
  const search = searchField("Search devices");
  const choice = h("select", { ariaLabel: "Topic", hidden: true, onchange: () => (location.hash = link("rollouts", choice.value)) });
  const options = rows(choice, (element = h("option")) => ({ element, fill: name => set(element, name) }));
  const note = h("p.dim", "Loading…");
  const body = h(".stack", note);
  let topic;
  function open(name) {
    topic = name;
    body.replaceChildren(...rollout(page, topic, search));
  }
  if (about) open(about);
  watch("files", {
    show(all) {
      const names = [...new Set([...all.keys(), topic])].filter(Boolean).sort();
      if (!names.length) return set(note, "No file has been sent to a topic to which you may publish.", "dim");
      if (!topic) open(names[0]);
      options(names.map(name => [name, name]));
      Object.assign(choice, { value: topic, hidden: false });
    },
    fail: error => set(note, explain(error), "bad"),
  });
  return [heading("Rollouts", choice, search), body];
}

/** Build the view of one topic. It reads `hub.receipts`, which has every device and decides who sees errors. */
function rollout({ hub, signal, listing }, topic, search) {
  const headline = h("h2", { role: "status" }, "Loading…");
  const readAt = h("span.dim");
  const file = h("p");
  const totals = h(".bar");
  const warning = h("p.warn");
  const refresh = h("button", "Refresh");
  const versions = table("Versions", [...versionColumns, numbers("Devices", "devices")], { empty: "", rank: row => row.installed?.sent_at ?? 0 });
  const devices = table("Devices", [
    { title: "Device", value: row => row.name, kind: "wrapped", width: 2 },
    { ...nodeIds, width: 1.1 },
    { title: "Status", value: row => row.status, tone: row => STATUSES[row.status]?.[0] },
    steps,
    { title: "Step since", value: row => row.step_since, text: moment, kind: "wrapped", width: 1.1 },
    { title: "Downloaded", value: row => row.downloaded, text: percent, kind: "number", width: 1.25 },
    ...versionColumns,
    { title: "Error or reason", value: errorOf, tone: row => (row.error ? "" : "dim"), kind: "wrapped", width: 3.2 },
  ], { search, empty: "No device receives this topic.", rank: row => -STEP_ORDER.indexOf(stepOf(row)) });
  const details = h(".stack", { hidden: true }, versions, devices);

  function showNothing(text, tone) {
    set(headline, text, tone);
    for (const element of [file, totals, warning]) element.replaceChildren();
    details.hidden = true;
  }
  function show(newest, { rows: all, partial, unanswered }) {
    const expected = all.filter(row => row.status !== "late");
    const received = expected.filter(row => row.status === "received");
    const isComplete = received.length && received.length === expected.length && !partial;
    const byStep = Map.groupBy(all, row => row.step ?? null);
    const byVersion = Map.groupBy(all, row => JSON.stringify(row.installed ?? null));
    set(headline, `${topic}: ${count(received.length)} of ${count(expected.length)} have it`, isComplete ? "good" : "");
    set(file, `Newest file: ${versionName(newest)}${newest.sent_at ? `, sent ${moment(newest.sent_at)}` : ""}`);
    set(warning, [newest.is_deleted && DELETED, PARTIAL[partial]].filter(Boolean).join(" "));
    totals.replaceChildren(...STEP_ORDER.filter(step => byStep.has(step)).map(step =>
      h(`span.pill.${STEPS[step][0]}`, `${count(byStep.get(step).length)} ${step}`)));
    if (byStep.has(null)) totals.append(h("span.pill", `${count(byStep.get(null).length)} without a step`));
    versions.show([...byVersion].map(([key, same]) => [key, { installed: same[0].installed, devices: same.length }]));
    devices.show(Object.assign(new Map(all.map(row => [row.node_id, row])), { unanswered }));
    details.hidden = false;
  }
  async function read() {
    try {
      const { newest, partial } = await hub.call("hub.receipts", { topic }, { signal });
      if (partial) return showNothing(`The hub is catching up on ${topic} with another hub.`, "warn");
      if (!newest?.sha256) return showNothing(`${topic} has no whole file. If a purge or retention has deleted it, send it again.`, "dim");
      const { author, epoch, first: seq, last } = newest;
      show(newest, await listing("hub.receipts", { topic, author, epoch, seq, last, maxOffline: ANY_AGE, limit: PAGE_ROWS }));
      set(readAt, `as of ${moment(Date.now() / 1000)}`);
    } catch (error) {
      if (hub.state === "open") showNothing(explain(error), "bad");
    }
  }
  async function follow() {
    while (!signal.aborted) {
      const began = performance.now();
      refresh.disabled = true;
      if (hub.state === "open" && !document.hidden) await read();
      refresh.disabled = false;
      const pause = Math.min(MAX_PAUSE, Math.max(MIN_PAUSE, IDLE_FACTOR * (performance.now() - began)));
      await new Promise(resume => {
        refresh.onclick = resume;
        setTimeout(resume, pause);
      });
    }
  }
  follow();
  return [h(".card.stack.rollout", h(".bar", headline, readAt, refresh), file, totals, warning), details];
}

const percent = share => `${share < 1 ? Math.min(99, Math.round(share * 100)) : 100} %`;
const errorOf = row => row.error ?? HIDDEN[row.step] ?? null;
/** Return the step by which a row is sorted. An ordinary subscriber reports none. */
const stepOf = row => row.step ?? (row.status === "received" ? "installed" : "waiting");
