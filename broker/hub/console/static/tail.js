// The Tail page: live events of a topic or pattern, with the subscription's verdict.
import { clip, count, explain, form, h, heading, link, moment, pretty, searchField, set, short } from "./dom.js";

const RENDER_INTERVAL = 200, LINES_PER_RENDER = 10; // milliseconds, and lines: 50 lines per second
const MAX_LINES = 300;
const TONES = { complete: "good", repaired: "good", pending: "dim", unknown: "warn", lost: "bad" };

export function tail({ hub, signal, about }) {
  const pattern = h("input", { ariaLabel: "Topic or pattern", placeholder: "orders.*, or > for all", value: about, required: true });
  const search = searchField("Only events with this text"), lines = h(".table.lines");
  const verdict = h("span.pill.dim", { role: "status" }, "pending"), counts = h("span.dim");
  const choice = form(() => (location.hash = link("tail", pattern.value.trim())), h(".bar", pattern, h("button.primary", "Follow")));
  if (!about) {
    pattern.type = "search";
    const all = h("a", { href: link("tail", ">") }, "follow everything");
    return [heading("Tail", choice), h("p.card", "Enter a topic or pattern, pick one under ", h("a", { href: "#topics" }, "Topics"), ", or ", all, ". Publishers never wait for this page.")];
  }
  let frozen = false, seen = 0, shown = 0, events;
  const freeze = h("button", { onclick: () => set(freeze, (frozen = !frozen) ? "Resume" : "Freeze") }, "Freeze");
  const fresh = [];
  const timer = setInterval(() => {
    const status = events.verdict;
    shown += fresh.length;
    lines.prepend(...fresh.splice(0).reverse().map(line));
    while (lines.children.length > MAX_LINES) lines.lastChild.remove();
    set(verdict, status.length > 40 ? `lost(${count(events.lost)} events)` : status, `pill ${TONES[status.split("(")[0]]}`);
    set(counts, `${count(seen)} events, ${count(seen - shown)} not shown${events.why && `; ${events.why}`}`);
  }, RENDER_INTERVAL);
  search.oninput = () => lines.replaceChildren();
  async function follow() {
    events = hub.subscribe(about);
    signal.addEventListener("abort", () => events.close());
    for await (const event of events) {
      seen++;
      const wanted = search.value.toLowerCase();
      if (frozen || (wanted && !`${event.type} ${JSON.stringify(event.detail)}`.toLowerCase().includes(wanted))) continue;
      if (fresh.push(event) > LINES_PER_RENDER) fresh.shift();
    }
  }
  follow().catch(error => {
    set(verdict, "refused", "pill bad");
    set(counts, explain(error), "bad");
  }).finally(() => clearInterval(timer));
  return [heading("Tail", choice), h(".bar", search, freeze, verdict, counts), lines];
}

function line({ type, detail = null, meta }) {
  return h("details.line",
    h("summary.row.mono", h("span.dim", moment(Date.now() / 1000)), h("span.accent", type),
      h("span.dim", `${short(meta.author)} ${meta.seq ? `#${meta.seq}` : "datagram"}`), h("span", clip(JSON.stringify(detail), 300))),
    h("pre", pretty({ detail, meta })));
}
