// One event as a line that opens to show its content and its receipts.
import { clip, count, duration, explain, h, moment, nodeIds, pretty, set, short, table } from "./dom.js";

export const STATUSES = { // in the order of the table
  missed: ["bad", "lost or dropped it"],
  offline: ["bad", "is disconnected, and has not confirmed it"],
  behind: ["warn", "is connected, and has not confirmed it yet"],
  unreported: ["warn", "sends no reports, and may have it"],
  late: ["dim", "subscribed after it was published"],
  received: ["good", "has it"],
};
export const STEPS = { // of a device that receives a file, in the order of the table
  failed: ["bad", "has failed in its download, installer or handler"],
  unavailable: ["bad", "cannot get the file, which the hub no longer has"],
  kept: ["warn", "keeps its own file, because the hub's may be older"],
  copied: ["warn", "has the file, but its installer has not confirmed it"],
  waiting: ["dim", "has reported nothing of this file"],
  postponed: ["accent", "has the file, and its installer waits for a better time"],
  downloading: ["accent", "has begun to download the file"],
  installing: ["accent", "has begun to install the file"],
  rebooting: ["accent", "has begun to reboot"],
  installed: ["good", "has installed the file"],
};
export const steps = { title: "Step", value: row => row.step, tone: row => STEPS[row.step]?.[0], width: 1.2 };
export const PARTIAL = {
  restarted: "The hub has just restarted, so subscribers may be missing from this list.",
  restored: "The store was restored or has lost data, so offline subscribers may be missing from this list. Once they have connected again, run: broker group TICKET --accept-loss",
  forgotten: "The hub has dropped offline subscribers or could not read their list, so some may be missing here. Once they have connected again, run: broker forget TICKET forgotten",
};

export const preview = ({ detail = null, cut }) => (cut ? "(too large to show)" : clip(JSON.stringify(detail), 300));
export const content = ({ detail = null, meta, cut }) => h("pre", pretty(cut ? { meta } : { detail, meta }));

/** Build the line of an event that arrived at the Unix time `at`, if that is known. */
export function eventLine(event, at, listing) {
  const { type, meta } = event;
  return h("details.line", { ontoggle: ({ target }) => target.children.length > 1 || target.append(body()) },
    h("summary.row.mono", h("span.dim", at ? moment(at) : ""), h("span.accent", type),
      h("span.dim", `${short(meta.author)} ${meta.seq ? `#${meta.seq}` : "datagram"}`), h("span", preview(event))));
  function body() {
    return h(".stack", content(event), meta.seq && !type.startsWith("hub.") ? receipts(event, listing) : null);
  }
}

/** Build a table of subscribers and their statuses, missing ones first. It ends with the column `last`. */
export const statusTable = (ariaLabel, last, options) => table(ariaLabel, [
  { title: "Subscriber", value: row => row.name, width: 2 },
  nodeIds,
  { title: "Status", value: row => row.status, tone: row => STATUSES[row.status]?.[0] },
  { title: "Meaning", value: row => row.error ?? (STEPS[row.step] ?? STATUSES[row.status])?.[1], width: 3 },
  last,
], { ...options, rank: row => -Object.keys(STATUSES).indexOf(row.status) });

/** Build a button that asks the hub which subscribers have the event, and the place for the answer. */
function receipts({ type: topic, meta: { author, epoch, seq } }, listing) {
  const button = h("button", { onclick: refresh }, "Who has received it?"), status = h("span", { role: "status" });
  const offlineFor = { title: "Offline for", value: row => row.offline_for, text: duration, kind: "number" };
  const all = statusTable("Receipts", offlineFor, { empty: "No spoke subscribes to this topic." });
  all.hidden = true;
  async function refresh() {
    set(status, "Asking…", "dim");
    try {
      const { rows, partial, unanswered } = await listing("hub.receipts", { topic, author, epoch, seq });
      const expected = rows.filter(row => row.status !== "late"), received = expected.filter(row => row.status === "received");
      const isComplete = received.length && received.length === expected.length && !partial;
      const summary = `${count(received.length)} of ${count(expected.length)} subscribers have confirmed it.`;
      set(status, partial in PARTIAL ? `${summary} ${PARTIAL[partial]}` : summary, isComplete ? "good" : "warn");
      set(button, "Ask again");
      all.show(Object.assign(new Map(rows.map(row => [row.node_id, row])), { unanswered }));
      all.hidden = false;
    } catch (error) {
      set(status, explain(error), "bad");
      all.hidden = true;
    }
  }
  return h(".stack", h(".bar", button, status), all);
}
