// The page of one consumer group: its backlog, and its dead letters with buttons to retry or discard them.
import { count, explain, h, heading, link, moment, rows, set } from "./dom.js";
import { content, preview } from "./event.js";
import { groupTable } from "./topics.js";

const letters = n => `${count(n)} dead letter${n === 1 ? "" : "s"}`;

export function group({ hub, signal, about: name, watch, whileOpen }) {
  const summary = groupTable({ empty: `There is no consumer group ${name}.` });
  const list = h("", { role: "list", ariaLabel: "Dead letters" }), fill = rows(list, () => letterLine(retry, discard));
  const note = h("p", "Loading…"), result = h("p", { role: "status" });
  const more = h("button.more", { hidden: true, onclick: () => refresh(++pages) }, "Show more");
  const forAll = h(".bar", { hidden: true }, h("button", { onclick: () => retry() }, "Retry all"), h("button.bad", { onclick: () => discard() }, "Discard all"));
  let pages = 1, newestRefresh, counts;

  async function refresh() {
    const thisRefresh = (newestRefresh = {}), found = [];
    let after, failure;
    try {
      for (let page = 0; page < pages && after !== null; page++) {
        const output = await hub.call("hub.name", { name, listDead: true, after }, { signal });
        found.push(...output.letters);
        after = output.next;
      }
    } catch (error) {
      failure = error;
    }
    if (thisRefresh !== newestRefresh) return;
    fill(found.map(one => [`${one.id} ${one.at}`, one]));
    [more.hidden, forAll.hidden] = [after == null, !found.length];
    if (failure) set(note, explain(failure), "bad");
    else set(note, found.length ? "" : "No dead letter waits for a decision.", "");
  }
  async function change(input, describe) {
    try {
      set(result, describe(await hub.call("hub.name", { name, ...input }, { signal })), "good");
    } catch (error) {
      set(result, explain(error), "bad");
    }
    await refresh();
  }
  const only = id => (id === undefined ? undefined : [id]);
  const retry = id => change({ retryDead: true, ids: only(id) }, ({ retried }) => `${letters(retried)} sent to the group again.`);
  async function discard(id) {
    const which = id === undefined ? "all dead letters, including any that are not shown" : `dead letter ${id}`;
    if (!confirm(`Discard ${which}? The group ${name} will not process ${id === undefined ? "them" : "it"} again.`)) return;
    await change({ discardDead: true, ids: only(id) }, ({ discarded }) => `${letters(discarded)} discarded.`);
  }

  whileOpen(() => (counts = undefined)); // list them again after a reconnect
  watch("names", {
    show(all) {
      const row = all.get(name), before = counts;
      summary.show(row ? [[name, row]] : []);
      counts = `${row?.dead} ${row?.unhandled}`;
      if (counts !== before) refresh();
    },
    fail(error) {
      summary.fail(error);
      refresh();
    },
  });
  const history = h("a", { href: link("tail", `hub.dead.${name}`) }, "Including retried and discarded ones →");
  return [heading(`Consumer group ${name}`), summary, h(".bar", h("h2", "Dead letters"), history, forAll), result, h(".table.letters", list, more, note)];
}

function letterLine(retry, discard) {
  const element = h(".letter", { role: "listitem" });
  function fill(letter) {
    if (element.firstChild) return; // a letter never changes, and may be open
    const { id, at, meta } = letter, { topic, tries, why, cut } = meta.dead ?? {};
    const event = { ...letter, cut: letter.cut || cut };
    const button = (selector, text, action) => h(selector, {
      async onclick({ target, detail: clicks }) {
        if (clicks > 1) return; // in a double click, the next letter may have moved under the pointer
        target.disabled = true;
        await action(id);
        target.disabled = false;
      },
    }, text);
    const facts = [`#${id}`, moment(at), topic, tries && `${tries} attempt${tries === 1 ? "" : "s"}`].filter(Boolean).join(" · ");
    element.append(
      h("details", { ontoggle: ({ target }) => target.children.length > 1 || target.append(content(event)) },
        h("summary", h("span.bad", String(why || "No reason is available.")), h("span.dim", facts), h("span.mono", preview(event)))),
      h(".bar", button("button", "Retry", retry), button("button.bad", "Discard", discard)));
  }
  return { element, fill };
}
