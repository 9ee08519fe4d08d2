// The Tail page: live events of a topic or pattern with the subscription's verdict, and a topic's earlier events.
import { count, explain, form, h, heading, link, searchField, set } from "./dom.js";
import { eventLine } from "./event.js";

const RENDER_INTERVAL = 200, LINES_PER_RENDER = 10; // milliseconds, and lines: 50 lines per second
const MAX_LINES = 300;
const TONES = { complete: "good", repaired: "good", pending: "dim", unknown: "warn", lost: "bad" };

export function tail({ hub, signal, about, listing, whileOpen }) {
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
    lines.prepend(...fresh.splice(0).reverse().map(event => eventLine(event, Date.now() / 1000, listing)));
    for (const old of [...lines.children].slice(MAX_LINES)) if (!old.open) old.remove();
    set(verdict, status.length > 40 ? `lost(${count(events.lost)} events)` : status, `pill ${TONES[status.split("(")[0]]}`);
    set(counts, `${count(seen)} events, ${count(seen - shown)} not shown${events.why && `; ${events.why}`}`);
  }, RENDER_INTERVAL);
  search.oninput = () => lines.replaceChildren();
  async function follow() {
    events = hub.subscribe(about);
    signal.addEventListener("abort", () => events.close());
    for await (const event of events) {
      seen++;
      if (frozen || !matches(event, search)) continue;
      if (fresh.push(event) > LINES_PER_RENDER) fresh.shift();
    }
  }
  follow().catch(error => {
    set(verdict, "refused", "pill bad");
    set(counts, explain(error), "bad");
  }).finally(() => clearInterval(timer));
  const live = [heading("Tail", choice), h(".bar", search, freeze, verdict, counts), lines];
  if (/[*>]/.test(about)) return live;
  lines.classList.add("short");
  return [...live, ...earlier({ hub, signal, topic: about, listing, whileOpen }, search)];
}

function matches({ type, detail }, search) {
  const wanted = search.value.toLowerCase();
  return !wanted || `${type} ${JSON.stringify(detail)}`.toLowerCase().includes(wanted);
}

/** Build the list of the events that the hub had when the page was opened, with a button for the next older ones. */
function earlier({ hub, signal, topic, listing, whileOpen }, search) {
  const lines = h("", { role: "group", ariaLabel: "Earlier events" }), source = h("span.dim"), note = h("p", "Loading…");
  const more = h("button.more", { hidden: true, onclick: load }, "Show older"), loaded = [];
  let before;
  function filter() {
    for (const { event, line } of loaded) line.hidden = !matches(event, search);
    const empty = loaded.length ? "None of the loaded events matches." : before === null ? "The hub has no earlier event of this topic." : "These events have expired.";
    set(note, loaded.some(({ line }) => !line.hidden) ? "" : empty, "");
  }
  async function load() {
    more.disabled = true;
    try {
      const { rows, next, stored } = await hub.call("hub.events", { topic, before }, { signal });
      for (const { author, epoch, seq, at, event: whole } of rows) {
        const event = { type: topic, detail: whole?.detail, meta: { ...whole?.meta, author, epoch, seq }, cut: !whole };
        loaded.push({ event, line: lines.appendChild(eventLine(event, at ?? event.meta.ts / 1000, listing)) });
      }
      before = next;
      more.hidden = next === null;
      set(source, loaded.length ? `${count(loaded.length)} from the hub’s ${stored ? "store" : "memory"}, newest first` : "");
      filter();
    } catch (error) {
      set(note, explain(error), "bad");
    }
    more.disabled = false;
  }
  search.addEventListener("input", () => before === undefined || filter());
  whileOpen(() => before === undefined && load());
  return [h(".bar", h("h2", "Earlier events"), source), h(".table.earlier", lines, note, more)];
}
