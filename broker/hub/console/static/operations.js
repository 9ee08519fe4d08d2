// The Operations page: lists operations, and calls one through a form that is generated from its input schema.
import { count, duration, explain, form, h, heading, labelled, link, numbers, pretty, searchField, set, table } from "./dom.js";
import { parseInput, parseNumber } from "./json.js";

const ITEMS = 100; // stream items that stay on the page
const MAX_DEPTH = 8, MAX_FIELDS = 200; // beyond these, a nested object is typed as JSON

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
function fields(root) {
  const form = { root, fieldsLeft: MAX_FIELDS }, schema = simplify(root, root);
  if (hasProperties(schema)) return properties(form, schema, [], true);
  const whole = field("input", schema, false);
  return { elements: [whole], read: whole.read };
}

const isObject = value => value?.constructor === Object;
const hasProperties = schema => isObject(schema.properties) && Object.keys(schema.properties).length > 0;

/** Follow a schema's local `$ref`, and reduce "X or null" to X with `nullable`. Other unions stay, and are typed as JSON. */
function simplify(schema, root, depth = 0) {
  if (!isObject(schema) || depth > MAX_DEPTH) return {};
  const { $ref, anyOf, oneOf, allOf, ...own } = schema, options = anyOf ?? oneOf ?? allOf;
  if (typeof $ref === "string" && /^#(\/|$)/.test($ref)) {
    const target = $ref.split("/").slice(1).reduce((at, key) => at?.[key.replaceAll("~1", "/").replaceAll("~0", "~")], root);
    return { ...simplify(target, root, depth + 1), ...own };
  }
  const all = Array.isArray(options) ? options : Array.isArray(own.type) ? own.type.map(type => ({ type })) : [];
  const others = all.filter(one => one?.type !== "null");
  if (others.length !== 1) return own;
  const only = simplify(others[0], root, depth + 1);
  return { ...only, ...own, type: only.type ?? own.type, nullable: only.nullable || all.length > 1 };
}

/** Build the fields of an object, with a fieldset for each object in it. `isNeeded` is false within one that may stay empty. */
function properties(form, schema, parents, isNeeded) {
  form.fieldsLeft -= Object.keys(schema.properties).length;
  const all = Object.entries(schema.properties).map(([key, given]) => {
    const one = simplify(given, form.root), isRequired = Array.isArray(schema.required) && schema.required.includes(key);
    const required = isRequired && !one.nullable, empty = isRequired && one.nullable ? null : undefined;
    const isRecursive = one.properties === schema.properties || parents.includes(one.properties);
    if (!hasProperties(one) || isRecursive || parents.length >= MAX_DEPTH || form.fieldsLeft <= 0) {
      const element = field(key, one, required, required && isNeeded);
      return { key, element, read: element.read, empty };
    }
    const inner = properties(form, one, [...parents, schema.properties], required && isNeeded);
    const element = h("fieldset.stack", h("legend", key, " ", h("small", hint(!required && "optional", one.description))), inner.elements);
    const isFilled = () => [...element.elements].some(input => input.value);
    return { key, element, read: () => (required || isFilled() ? inner.read() : undefined), empty };
  });
  const read = () => Object.fromEntries(all.map(({ key, read, empty }) => {
    const value = read();
    return [key, value === undefined ? empty : value];
  }));
  return { elements: all.map(one => one.element), read };
}

const hint = (...parts) => parts.filter(one => typeof one === "string").join(" · ");

/** Build one input. `required` makes the browser insist on a value, and `isMandatory` only omits the hint "optional". */
function field(key, schema, isMandatory, required = isMandatory) {
  const { type, description } = schema, placeholder = schema.default == null ? "" : JSON.stringify(schema.default);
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
  const hints = hint(!choices && (numeric || plain ? type : "JSON"), !isMandatory && "optional", description);
  return Object.assign(labelled(key, hints, input), { read });
}
