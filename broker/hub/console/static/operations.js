// The Operations page: lists operations, and calls one through a form that is generated from its input schema.
import { count, duration, explain, form, h, heading, labelled, link, numbers, pretty, searchField, set, table } from "./dom.js";
import { parseInput, parseNumber } from "./json.js";

const ITEMS = 100; // stream items that stay on the page

export function operations({ hub, signal, about, watch }) {
  const search = searchField("Search operations");
  const panel = h(".card.stack.sticky", h("p.dim", about ? `No connected spoke offers ${about}.` : "Choose an operation to call it."));
  const all = table("Operations", [
    { title: "Operation", value: row => row.operation, href: row => link("operations", row.operation), width: 2.4 },
    { title: "Offered by", value: row => row.spokes.map(one => one.name ?? one.node_id).join(", "), width: 2 },
    numbers("Calls", "calls"),
    numbers("Failed", "failed", count, "bad"),
  ], { search, empty: "No operations are offered.", rank: row => !row.operation.startsWith("hub.") });
  let chosen;
  watch("operations", {
    show(rows) {
      all.show(rows);
      if (chosen) return; // do not discard the user's input
      chosen = [...rows.values()].find(row => row.operation === about);
      if (chosen) panel.replaceChildren(...callPanel(hub, signal, chosen));
      panel.querySelector("input, select, textarea")?.focus();
    },
    fail: all.fail,
  });
  return [heading("Operations", search), h(".split", all, panel)];
}

function callPanel(hub, leaving, { operation, kind, description, input_schema }) {
  const input = fields(input_schema), status = h("p", { role: "status" }), output = h("pre");
  const stop = h("button", { type: "button", hidden: true, onclick: () => running.abort() }, "Stop");
  const streams = kind === "subscription";
  let running;
  leaving.addEventListener("abort", () => running?.abort());
  async function call() {
    if (!stop.hidden) return;
    const { signal } = (running = new AbortController()), began = performance.now();
    const took = () => duration((performance.now() - began) / 1000);
    let items = 0;
    stop.hidden = false;
    output.replaceChildren();
    set(status, "Waiting…", "dim");
    try {
      for await (const item of hub.stream(operation, input.read(), { signal, timeout: streams ? undefined : 30e3 })) {
        output.append(`${pretty(item)}\n`);
        if (++items > ITEMS) output.firstChild.remove();
        set(status, `${count(items)} items so far`);
      }
      set(status, streams ? `${count(items)} items in ${took()}` : `Answered in ${took()}`, "good");
    } catch (error) {
      if (signal.aborted) set(status, `Stopped after ${took()}`, "dim");
      else set(status, explain(error), "bad");
    }
    stop.hidden = true;
  }
  const buttons = h(".bar", h("button.primary", "Call"), stop, kind === "mutation" && h("span.warn", "This call may change something."));
  return [h(".bar", h("h2", operation), h("span.pill.dim", kind)), h("p.dim", description), form(call, input.elements, buttons), status, output];
}

/** Build form fields for the properties of a JSON Schema. The schema comes from a peer and may be malformed. */
function fields(schema) {
  const required = name => Array.isArray(schema.required) && schema.required.includes(name);
  const all = Object.entries(schema?.properties ?? {}).map(([name, one]) => field(name, one ?? {}, required(name)));
  if (all.length) return { elements: all, read: () => Object.fromEntries(all.map(one => [one.key, one.read()])) };
  const whole = field("input", schema ?? {}, false);
  return { elements: [whole], read: whole.read };
}

function field(key, schema, required) {
  const { type, description } = schema, placeholder = JSON.stringify(schema.default) ?? "";
  const choices = Array.isArray(schema.enum) ? schema.enum : type === "boolean" && [true, false];
  const numeric = type === "number" || type === "integer", plain = !choices && type === "string";
  let input;
  if (choices) {
    const option = one => h("option", { value: JSON.stringify(one) }, typeof one === "string" ? one : JSON.stringify(one));
    input = h("select", { required }, h("option", { value: "" }, placeholder && `default: ${placeholder}`), choices.map(option));
  } else if (numeric) input = h("input", { required, placeholder, type: "number", step: type === "integer" ? 1 : "any" });
  else input = h(plain ? "input" : "textarea", { required, placeholder, spellcheck: false });
  function read() {
    if (input.value === "") return undefined;
    try {
      return plain ? input.value : numeric && !choices ? parseNumber(input.value, type === "integer") : parseInput(input.value);
    } catch (error) {
      throw new Error(`${key} ${error instanceof RangeError ? "cannot be sent exactly" : "is not JSON"}: ${error.message}`);
    }
  }
  const hints = [!choices && (numeric || plain ? type : "JSON"), !required && "optional", description];
  return Object.assign(labelled(key, hints.filter(one => typeof one === "string").join(" · "), input), { key, read });
}
