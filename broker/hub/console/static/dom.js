// DOM helpers and value formatters for the console's pages. Strings only ever become text nodes, never HTML.

/** Create an element, as in `h("a.dim", {href}, "text")`. Children that are null or false are skipped. */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split("."), element = document.createElement(tag || "div");
  element.classList.add(...classes);
  if (children[0]?.constructor === Object) Object.assign(element, children.shift());
  element.append(...children.flat().filter(child => child != null && child !== false));
  return element;
}

/** Set an element's text and class only if they differ, which avoids a layout and preserves the selection. */
export function set(element, text, className = element.className) {
  if (element.textContent !== text) element.textContent = text;
  if (element.className !== className) element.className = className;
}

const digits = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
export const count = n => digits.format(n < 100 ? n : Math.round(n));
export const short = id => id.slice(0, 10);
export const link = (page, about) => `#${page}/${encodeURIComponent(about)}`;
export const clip = (text, limit) => (text.length > limit ? `${text.slice(0, limit)}… (${count(text.length)} characters)` : text);
export const pretty = value => clip(JSON.stringify(value, null, 2), 20000);
export const explain = error => (error.code ? `${error.code}: ${error.message}` : error.message);

const scaled = units => n => {
  const [size, unit] = units.findLast(([size]) => n >= size) ?? units[0];
  return `${count(n / size)} ${unit}`;
};
export const bytes = scaled([[1, "B"], [2 ** 10, "KiB"], [2 ** 20, "MiB"], [2 ** 30, "GiB"]]);
export const duration = scaled([[0.001, "ms"], [1, "s"], [60, "min"], [3600, "h"], [86400, "d"]]);

/** Format Unix seconds as a local time, with the date unless it is today, and the year unless it is this one. */
export function moment(seconds) {
  const date = new Date(seconds * 1000), day = date.toDateString();
  const year = date.getFullYear() === new Date().getFullYear() ? "" : `${date.getFullYear()} `;
  return (day === new Date().toDateString() ? "" : day.slice(4, 11)) + year + date.toTimeString().slice(0, 8);
}

/** Return a function that renders [key, value] pairs in `parent`, reusing elements by key. `make()` returns `{element, fill}`. */
export function rows(parent, make) {
  const shown = new Map();
  return entries => {
    const wanted = new Map(entries), focused = document.activeElement;
    for (const [key, { element }] of shown) if (!wanted.has(key) && shown.delete(key)) element.remove();
    let next = parent.firstChild;
    for (const [key, value] of wanted) {
      const one = shown.get(key) ?? shown.set(key, make()).get(key);
      if (one.value !== value) one.fill((one.value = value));
      if (one.element === next) next = next.nextSibling;
      else parent.insertBefore(one.element, next);
    }
    if (focused !== document.activeElement) focused.focus({ preventScroll: true }); // a moved row loses focus
  };
}

export const searchField = (ariaLabel, value = "") => h("input", { type: "search", ariaLabel, placeholder: ariaLabel, value });
export const heading = (title, ...tools) => h(".bar", h("h1", title), tools);

/** Define a numeric column. Values above zero get the CSS class `alarm`. */
export const numbers = (title, key, text = count, alarm = "") =>
  ({ title, value: row => row[key], text, kind: "number", tone: row => (row[key] ? alarm : "dim") });
export const nodeIds = { title: "NodeId", value: row => row.node_id, text: short, kind: "mono", width: 1.2, href: row => link("access", row.node_id) };

const INITIAL_ROWS = 100; // rows shown initially; searching and sorting cover all rows
const collator = new Intl.Collator("en", { numeric: true });
const compare = (a, b) => (typeof (a ?? b) === "string" ? collator.compare(a ?? "", b ?? "") : (a ?? -1) - (b ?? -1));

/**
 * Build a sortable, searchable table; `show(entries)` fills it. Rows of higher `rank` come first until a header is clicked.
 * A column is `{title, value(row), text?(value), tone?(row), href?(row), kind?, width?}`.
 */
export function table(ariaLabel, columns, { search, empty, rank = () => 0 }) {
  let entries, limit = INITIAL_ROWS, order = (a, b) => rank(b) - rank(a) || compare(columns[0].value(a), columns[0].value(b));
  const heads = columns.map(({ title, value, kind }, at) => {
    function onclick() {
      const down = heads[at].ariaSort ? heads[at].ariaSort === "ascending" : kind === "number";
      for (const head of heads) head.ariaSort = null;
      heads[at].ariaSort = down ? "descending" : "ascending";
      order = (a, b) => compare(value(a), value(b)) * (down ? -1 : 1);
      draw();
    }
    return h(kind === "number" ? ".number" : "", { role: "columnheader" }, h("button", { onclick }, title));
  });
  const body = h("", { role: "rowgroup" }), note = h("p", "Loading…"), fill = rows(body, () => tableRow(columns));
  function showMore() {
    limit *= 10;
    draw();
  }
  const more = h("button.more", { hidden: true, onclick: showMore });
  const missing = h("p.warn", { hidden: true, role: "status" });
  const element = h(".table", missing, h("", { role: "table", ariaLabel }, h(".row.head", { role: "row" }, heads), body), more, note);
  element.style.setProperty("--columns", columns.map(({ width = 1 }) => `${width}fr`).join(" "));
  function draw() {
    if (!entries) return;
    const wanted = search?.value.trim().toLowerCase();
    const has = row => columns.some(({ value }) => value(row)?.toLowerCase?.().includes(wanted));
    const found = [...entries].filter(([, row]) => !wanted || has(row));
    fill(found.sort((a, b) => order(a[1], b[1])).slice(0, limit));
    set(Object.assign(more, { hidden: found.length <= limit }), `${count(limit)} of ${count(found.length)}. Show more`);
    const hubs = entries.unanswered?.map(({ name, reason }) => `${name} (${reason})`).join(", ");
    set(Object.assign(missing, { hidden: !hubs }), hubs ? `This list lacks the hubs that did not answer: ${hubs}.` : "");
    const cut = entries.cut ? `Only the first ${count(entries.size)} rows are shown; “broker ls” lists all.` : "";
    set(note, cut || (found.length ? "" : wanted ? "Nothing matches." : empty), "");
  }
  search?.addEventListener("input", draw);
  return Object.assign(element, {
    show(next) {
      entries = next;
      draw();
    },
    fail: error => set(note, explain(error), "bad"),
  });
}

function tableRow(columns) {
  const cells = columns.map(({ title, href }) => {
    const cell = h("", { role: "cell" }, href && h("a"));
    cell.dataset.title = title;
    return cell;
  });
  const fill = row => columns.forEach(({ value, text = String, tone, href, kind = "" }, at) => {
    const shown = value(row), target = href ? cells[at].firstChild : cells[at];
    set(target, shown == null ? "" : text(shown), `${kind} ${tone?.(row) ?? ""}`);
    const title = typeof shown === "string" ? shown : "";
    if (target.title !== title) target.title = title;
    if (href && title && target.getAttribute("href") !== href(row)) target.href = href(row);
  });
  return { element: h(".row", { role: "row" }, cells), fill };
}

/** Clear a canvas and scale it to the device's resolution. Returns its context, its size and a lookup for theme colours. */
export function prepareCanvas(canvas) {
  const { clientWidth: width, clientHeight: height } = canvas, style = getComputedStyle(canvas);
  Object.assign(canvas, { width: width * devicePixelRatio, height: height * devicePixelRatio });
  const pen = canvas.getContext("2d"), colours = {};
  pen.scale(devicePixelRatio, devicePixelRatio);
  return { pen, width, height, colour: name => (colours[name] ??= style.getPropertyValue(`--${name}`)) };
}

export const labelled = (name, hint, input) => h("label", h("span", name, " ", h("small", hint)), input);

/** Build a form that calls `action` with the clicked button instead of being submitted. */
export function form(action, ...children) {
  function onsubmit(event) {
    event.preventDefault();
    action(event.submitter);
  }
  return h("form", { onsubmit }, ...children);
}
