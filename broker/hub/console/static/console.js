// The console's entry point: login, connection status, navigation between pages, and keyboard shortcuts.
import { connect } from "./broker.js";
import { explain, form, h, labelled, moment, set, short } from "./dom.js";
import { access } from "./access.js";
import { group } from "./group.js";
import { parseMessage } from "./json.js";
import { consoleKeyPair } from "./key.js";
import { now } from "./now.js";
import { operations } from "./operations.js";
import { rollouts } from "./rollouts.js";
import { spokes } from "./spokes.js";
import { tail } from "./tail.js";
import { topics } from "./topics.js";

const PAGES = new Map(Object.entries({ now, spokes, topics, operations, tail, access, rollouts }));
const SUBPAGES = new Map([["group", { page: group, under: "topics" }]]); // these have no link in the header
const NOT_ADMITTED = 4032;
const $ = selector => document.querySelector(selector), main = $("main");
const capital = word => word[0].toUpperCase() + word.slice(1);
let hub, visit, invite;

/** Run `work` now if the hub is connected, and again after each reconnect. */
function whileOpen(signal, work) {
  const run = () => hub.state === "open" && work();
  hub.addEventListener("__state", run, { signal });
  run();
}

/** Keep a view up to date with one of the lists that `hub.watch` streams. */
function watch(signal, input, view) {
  whileOpen(signal, async function follow() {
    const all = new Map();
    try {
      for await (const { rows, gone, more, cut, unanswered } of hub.stream("hub.watch", input, { signal, credit: 2 })) {
        for (const key of gone) all.delete(key);
        for (const [key, row] of Object.entries(rows)) all.set(key, row);
        if (!more) view.show(Object.assign(all, { cut, unanswered }));
      }
    } catch (error) {
      if (signal?.aborted || hub.state !== "open") return;
      if (!error.code) throw error;
      view.fail?.(error);
      if (error.details?.retryable) setTimeout(follow, 2000);
    }
  });
}

/** Call one of the hub's listing operations and return the rows of all its pages. */
async function listing(signal, operation, input) {
  const rows = [];
  for (let after, incomplete; ; ) {
    const page = await hub.call(operation, { ...input, after }, { signal });
    rows.push(...page.rows);
    if (page.unanswered?.length || page.partial) incomplete = page;
    if (!(after = page.next)) return { ...(incomplete ?? page), rows };
  }
}

function show() {
  const [, wanted, rest] = location.hash.match(/^#?([^/]*)\/?(.*)/), name = PAGES.has(wanted) ? wanted : "now";
  const { page, under } = SUBPAGES.get(wanted) ?? { page: PAGES.get(name), under: name };
  visit?.abort();
  const { signal } = (visit = new AbortController());
  for (const a of $("nav").children) a.ariaCurrent = a.hash === `#${under}` ? "page" : null;
  main.replaceChildren(...page({
    hub,
    signal,
    about: new URLSearchParams(`about=${rest}`).get("about"), // decodes, and never throws
    watch: (list, view, input, end = signal) => watch(AbortSignal.any([signal, end]), { list, ...input }, view),
    listing: (operation, input) => listing(signal, operation, input),
    whileOpen: work => whileOpen(signal, work),
  }));
  main.focus({ preventScroll: true });
  scrollTo(0, 0);
}

function showState() {
  const disconnected = hub.state === "connecting", trouble = $("#trouble");
  if (disconnected && trouble.hidden) {
    set(trouble, `Disconnected from the hub since ${moment(Date.now() / 1000)}: ${hub.error.message}. The data shown is out of date. Reconnecting…`);
  }
  trouble.hidden = !disconnected;
  main.classList.toggle("stale", disconnected);
  set($("#state"), disconnected ? "reconnecting" : "live", disconnected ? "bad" : "good");
  if (hub.state === "closed") showLogin(hub.error);
}

/** Show why the browser is not connected, and a form for an invite or a token. */
function showLogin(error) {
  const notAdmitted = error.details?.code === NOT_ADMITTED, nodeId = error.details?.nodeId;
  const secret = h("input", { type: "password", autocomplete: "off", pattern: ".*[0-9a-f]{64}\\s*" });
  function retry() {
    const [given] = secret.value.match(/(tok_)?[0-9a-f]{64}/) ?? [];
    if (given?.startsWith("tok_")) return enter(given);
    invite = given ?? invite;
    enter();
  }
  visit?.abort();
  $("nav").replaceChildren();
  set($("#state"), "not connected", "dim");
  main.replaceChildren(h(".card.door.stack",
    h("h1", notAdmitted ? "This browser needs an invite" : error.code === "REFUSED" ? "The hub refused this browser" : "No connection"),
    h(notAdmitted ? "p.dim" : "p.bad", capital(error.message)),
    notAdmitted && [
      h("p", "Open the link that ", h("code", "broker hub"), " printed in its terminal. It works once. An administrator can create a new one on the Access page, or with:"),
      h("pre", `broker invite TICKET --key DATA/admin.key \\\n  --scopes admin --web ${new URL(".", location).href.slice(0, -1)}`),
    ],
    form(retry, labelled("Invite link or token", "", secret), h(".bar", h("button.primary", "Connect"))),
    nodeId && h("p.dim", "This browser’s NodeId is ", h("code", nodeId))));
}

async function enter(token) {
  main.replaceChildren(h("p.dim", "Connecting…"));
  try {
    const keyPair = token ? undefined : await consoleKeyPair();
    hub = await connect(undefined, { name: "console", observer: true, invite, token, keyPair, parse: parseMessage });
  } catch (error) {
    return showLogin(error);
  }
  hub.addEventListener("__state", showState);
  $("nav").replaceChildren(...[...PAGES.keys()].map(name => h("a", { href: `#${name}` }, capital(name))));
  showState();
  show();
  watch(undefined, { list: "hub" }, {
    show(all) {
      const { name, version, started, alerts } = all.get("hub"), open = alerts.filter(one => !one.until).length;
      set($("#name"), name);
      set($("#about"), `broker ${version} · hub ${short(hub.hubId)} · up since ${moment(started)}`);
      document.title = `${open ? `(${open}) ` : ""}${name} · broker`;
      if (open) $("nav a").dataset.count = open;
      else delete $("nav a").dataset.count;
    },
    fail: error => set($("#about"), explain(error)),
  });
}

const invited = () => location.hash.match(/^#invite=(\w+)/)?.[1];
addEventListener("hashchange", () => (invited() ? location.reload() : hub && hub.state !== "closed" && show()));
addEventListener("keydown", event => {
  if (event.key === "Escape") return main.focus({ preventScroll: true });
  if (event.ctrlKey || event.metaKey || event.altKey || event.target.matches("input, textarea, select")) return;
  if (event.key !== "/") return $("nav").children[event.key - 1]?.click();
  event.preventDefault();
  $("[type=search]")?.focus();
});
if ((invite = invited())) history.replaceState(null, "", "#now"); // remove the secret from the address bar
enter();
