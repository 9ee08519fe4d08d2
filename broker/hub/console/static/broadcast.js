// The drawing of a broadcast: hubs, sites, the links that the hubs have assigned, and who lacks the newest event.
import { count, explain, h, link, moment, rows, set } from "./dom.js";
import { STATUSES, statusTable } from "./event.js";
import { layout } from "./layout.js";

const CROWD = 30; // more names than this would hide the spokes, and so would the links within a larger site
const PATHS = { direct: "good", relay: "other", websocket: "accent", behind: "warn" };
const circle = r => `m${-r} 0a${r} ${r} 0 1 0 ${2 * r} 0a${r} ${r} 0 1 0 ${-2 * r} 0`;
const SHAPES = { // of those who lack the event
  offline: r => `m${-r} ${-r}l${2 * r} ${2 * r}m0 ${-2 * r}l${-2 * r} ${2 * r}`,
  missed: r => `m${-r} ${-r}h${2 * r}v${2 * r}h${-2 * r}z`,
  behind: r => `m0 ${-1.3 * r}l${1.3 * r} ${2.3 * r}h${-2.6 * r}z`,
};
const LINKS = { stream: "by stream", standby: "standby link", gossip: "gossip link", cluster: "cluster link" };
const lacks = one => one.status in SHAPES;
const total = (...statuses) => ({ counts }) => statuses.reduce((sum, status) => sum + (counts[status] ?? 0), 0);
const received = total("received"), missing = total(...Object.keys(SHAPES)), unknown = total("unreported"), everybody = total(...Object.keys(STATUSES));
export const hasFile = row => Object.keys(row?.steps ?? {}).length > 0;
export const score = row => `${count(received(row))} of ${count(received(row) + missing(row))}`; // as on the Overview dashboard

function svg(tag, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  element.append(...children);
  return assign(element, attributes);
}

function assign(element, attributes) {
  for (const [name, value] of Object.entries(attributes)) if (element.getAttribute(name) !== `${value}`) element.setAttribute(name, value);
  return element;
}

const mark = (status, tone, x, y, r) => ({ class: `mark ${status} ${tone}`, d: `M${x} ${y}${(SHAPES[status] ?? circle)(r)}` });
const legendItem = (text, attributes) => h("span", svg("svg", { width: 18, height: 14 }, svg("path", attributes)), text);

/** Build the drawing and the table of the subscribers that lack the event. `show` takes the connected spokes. */
export function broadcast({ hub, signal, watch }, search) {
  let topics = new Map(), known = {}, connected = new Map(), members, topic, isChosen, following, drawn, arrange = layout();
  const choice = h("select", { ariaLabel: "Broadcast", onchange: () => ((isChosen = true), follow(choice.value)) });
  const headline = h("h2", { role: "status" }), note = h("p.warn"), legend = h(".bar.legend"), picture = drawing(search);
  const rollout = h("a", { hidden: true }, "See the rollout →");
  const lacking = statusTable("Missing", { title: "Since", value: row => row.since, text: moment }, { search });
  const options = rows(choice, (element = h("option")) => ({ element, fill: ([value, text]) => set(Object.assign(element, { value }), text) }));
  const fail = error => set(note, explain(error));
  function follow(next) {
    if (next === topic) return;
    following?.abort();
    [topic, members, arrange, following] = [next, undefined, layout(), new AbortController()];
    if (topic) watch("broadcast", { show: all => draw((members = all)), fail }, { topic }, following.signal);
  }
  function showTopics(all) {
    const [worst] = [...(topics = all).values()].sort((a, b) => missing(b) - missing(a) || everybody(b) - everybody(a));
    const stays = topics.has(topic) ? isChosen || search.value || missing(topics.get(topic)) : isChosen && !topic;
    if (!stays) follow(worst?.topic ?? "");
    options([...[...topics].map(([name, row]) => [name, [name, `${name}: ${score(row)}`]]), ["", ["", "Connected spokes"]]]);
    Object.assign(choice, { value: topic, hidden: !topics.size });
    draw();
  }
  function draw() {
    const list = topic ? members : connected, summary = topics.get(topic);
    if (!list || topic === undefined) return;
    const silent = new Map((list.unanswered ?? []).map(one => [one.node_id, one.reason])), spokes = new Map();
    const hubs = new Map(Object.entries(known).map(([node_id, name]) => [node_id, { node_id, name, reason: silent.get(node_id) }]));
    for (const row of list.values()) {
      const path = row.lagging ? "behind" : row.transport === "iroh" ? row.path : row.transport;
      const one = topic ? { ...row, tone: STATUSES[row.status]?.[0] } : { node_id: row.node_id, name: row.name, status: path, tone: PATHS[path], carrier: "stream" };
      one.hub = row.hub ?? hub.hubId;
      if (hubs.has(one.hub) && !hubs.has(one.node_id) && !spokes.get(one.node_id)?.status) spokes.set(one.node_id, one);
    }
    if (!hubs.has(hub.hubId)) return;
    const absent = [...hubs.values()].filter(one => one.reason).map(one => `${one.name} (${one.reason})`).join(", ");
    const hint = topics.size ? "" : ". No broadcast yet on a topic to which you may publish.";
    const scope = `${summary && unknown(summary) ? `, and ${count(unknown(summary))} may` : ""}${absent && ", at the hubs that answered"}`;
    set(headline, summary ? `${topic}: ${score(summary)} have it${scope}` : `${count(spokes.size)} connected${hint}`, summary && missing(summary) ? "bad" : "");
    set(note, [absent && `These hubs did not answer, so their spokes are left out: ${absent}.`, list.cut && `Only ${count(spokes.size)} spokes are drawn.`].filter(Boolean).join(" "));
    Object.assign(rollout, { href: link("rollouts", topic), hidden: !hasFile(summary) });
    if (drawn === (drawn = JSON.stringify([topic, search.value, picture.clientWidth, ...hubs, ...spokes]))) return;
    legend.replaceChildren(...picture.show(hubs, spokes, hub.hubId, arrange));
    lacking.show([...spokes].filter(([, one]) => lacks(one)));
    lacking.hidden = !topic || ![...spokes.values()].some(lacks);
  }
  watch("hub", { show: all => JSON.stringify(known) === JSON.stringify((known = all.get("hub").hubs)) || draw() });
  watch("broadcasts", { show: showTopics, fail });
  choice.addEventListener("change", draw);
  search.addEventListener("input", draw);
  addEventListener("resize", draw, { signal });
  choice.hidden = lacking.hidden = true;
  return Object.assign(h(".stack.broadcast", h(".card", h(".bar", headline, rollout, choice), note, picture, legend), lacking), {
    show: all => ((connected = all), topic || draw()),
  });
}

/** Build the picture. Its `show` returns the items of the legend. A click on a spoke searches for it. */
function drawing(search) {
  const links = Object.fromEntries(Object.keys(LINKS).map(kind => [kind, svg("path", { class: `link ${kind}` })]));
  const [discs, route, marks, labels] = [svg("path", { class: "site" }), svg("path", { class: "link route" }), svg("g", {}), svg("g", {})];
  const picture = svg("svg", { class: "map", role: "img", "aria-label": "Hubs, sites and links of the spokes in the tables below" }, discs, ...Object.values(links), route, marks, labels);
  const fill = rows(marks, (title = svg("title", {}), element = svg("path", {}, title)) => ({
    element,
    fill({ text, ...attributes }) {
      assign(element, attributes);
      if (title.textContent !== text) title.textContent = text;
    },
  }));
  picture.onclick = ({ target }) => Object.assign(search, { value: target.dataset.spoke ?? "" }).dispatchEvent(new Event("input"));
  function show(hubs, spokes, own, arrange) {
    picture.classList.toggle("large", spokes.size > CROWD);
    const { clientWidth: width, clientHeight: height } = picture, { spots, groups, unit } = arrange(hubs, spokes, width || 1, height || 1);
    const sites = groups.filter(one => one.members.length > 1);
    const all = [...spokes.values()], wanted = search.value.trim().toLowerCase(), radius = Math.max(0.27 * unit, 1.2);
    const found = new Set(all.filter(one => wanted && (one.name.toLowerCase().includes(wanted) || one.node_id.includes(wanted))));
    const line = (...ends) => (ends.every(id => spots.has(id)) ? `M${ends.map(id => `${spots.get(id).x} ${spots.get(id).y}`).join("L")}` : "");
    const crowded = new Set(sites.filter(one => one.members.length > CROWD).map(one => one.members[0].site));
    const assigned = one => (crowded.has(one.site) && spokes.get(one.parent)?.site === one.site ? "" : line(one.parent, one.node_id));
    const source = one => ({ gossip: one.parent, stream: one.hub })[one.carrier], paths = {
      stream: all.map(one => (one.carrier === "stream" ? line(one.hub, one.node_id) : "")),
      standby: all.map(one => (one.carrier === "gossip" ? "" : assigned(one))),
      gossip: all.map(one => (one.carrier === "gossip" ? assigned(one) : "")),
      cluster: [...hubs.values()].map(one => (one.node_id === own || one.reason ? "" : line(own, one.node_id))),
    };
    for (const kind in links) assign(links[kind], { d: (paths[kind] = paths[kind].join("")) });
    assign(links.stream, { opacity: Math.min(1, 6 / Math.sqrt(all.filter(one => one.carrier === "stream").length)) });
    assign(discs, { d: sites.map(({ x, y, radius }) => `M${x} ${y}${circle(radius)}`).join("") });
    const upstream = new Set(found.size === 1 ? found : []);
    for (const one of upstream) if (spokes.has(source(one))) upstream.add(spokes.get(source(one)));
    assign(route, { d: [...upstream].map(one => line(source(one), one.node_id)).join("") });
    const describe = one => [`${one.name}: ${one.status ?? "forwards only"}`, source(one) && `by ${one.carrier} from ${(spokes.get(source(one)) ?? hubs.get(source(one)))?.name ?? "a member"}`];
    fill([...all.sort((a, b) => lacks(a) - lacks(b)).map(one => {
      const { x, y } = spots.get(one.node_id), size = lacks(one) ? Math.max(radius, 3) : radius, opacity = wanted && !found.has(one) ? 0.3 : 1;
      return [one.node_id, { ...mark(one.status ?? "forwarder", one.tone ?? "dim", x, y, size), opacity, "data-spoke": one.node_id, text: describe(one).filter(Boolean).join(", ") }];
    }), ...[...hubs.values()].map(({ node_id, name, reason }) => {
      const { x, y } = spots.get(node_id);
      return [node_id, { ...mark(reason ? "offline" : "hub", reason ? "bad" : "", x, y, reason ? 8 : 11), text: `hub ${name}${reason ? `: ${reason}` : ""}` }];
    })]);
    const named = [[...hubs.values()], ...(found.size ? [[...found]] : [all.filter(lacks), all.length > CROWD ? [] : all])];
    labels.replaceChildren(...label(groups, named, [...hubs.values(), ...all.filter(lacks)].map(one => spots.get(one.node_id)), width));
    const kinds = [...Map.groupBy(all, one => one.status ?? "forwarder")].sort(([a], [b]) => a.localeCompare(b));
    return [
      ...kinds.map(([status, { length, 0: { tone = "dim" } }]) => legendItem(`${count(length)} ${status}`, mark(status, tone, 9, 7, 4))),
      ...(sites.length ? [legendItem(`${count(sites.length)} ${sites[1] ? "sites" : "site"}`, { class: "site", d: `M9 7${circle(6)}` })] : []),
      ...Object.keys(LINKS).filter(kind => paths[kind]).map(kind => legendItem(LINKS[kind], { class: `link ${kind}`, d: "M0 7h18" })),
    ];
  }
  return Object.assign(picture, { show });
}

/** Return a name beside each group that has members in one of the `lists`, as far as there is room between the `spots`. */
function label(groups, lists, spots, width) {
  const taken = spots.map(({ x, y }) => ({ x, y: y + 4, half: 4 })), texts = new Map();
  for (const list of lists.map(one => new Set(one))) {
    const wanted = groups.filter(({ members }) => members.some(one => list.has(one)));
    for (const group of wanted.length > CROWD ? [] : wanted.filter(one => !texts.has(one))) {
      const [first, ...others] = group.members.filter(one => list.has(one)), gap = !first.hub ? 15 : group.members[1] ? group.radius + 2 : 9;
      const text = `${first.name.length > 24 ? `${first.name.slice(0, 23)}…` : first.name}${others.length ? ` +${others.length}` : ""}`;
      const half = 3.4 * text.length, x = Math.max(half, Math.min(group.x, width - half));
      const y = [group.y + gap + 9, group.y - gap - 2].find(y => taken.every(one => Math.abs(one.x - x) > one.half + half || Math.abs(one.y - y) > 12));
      if (y === undefined) continue;
      taken.push({ x, y, half });
      texts.set(group, svg("text", { x, y, class: !first.hub ? "hub" : lacks(first) ? first.tone : "" }, text));
    }
  }
  return texts.values();
}
