// Places a tree around its hubs. Lengths are in units of the distance between two neighbouring spokes.
const TURN = 2 * Math.PI, GOLDEN_ANGLE = 2.39996;
const MAX_RING = 10; // a larger site is a spiral
const MAX_CHURN = 0.2; // the share of groups that may come or move before all are placed anew
const HUB_SIZE = 2.5;
const MARGIN = 20, MAX_UNIT = 22; // in pixels
const collator = new Intl.Collator("en", { numeric: true });
const tenth = pixels => Math.round(pixels * 10) / 10;
const spread = count => (count < 2 ? 0 : count > MAX_RING ? 0.62 * Math.sqrt(count) : 0.5 / Math.sin(Math.PI / count));

/** Join the spokes of each site into a group, and return the groups as a tree whose first level is the hubs. */
function grow(hubs, spokes) {
  const root = { children: [] }, groups = new Map(), groupOf = new Map();
  for (const one of [...hubs.values(), ...[...spokes.values()].sort((a, b) => collator.compare(a.name, b.name))]) {
    const key = one.site ? `${one.hub} ${one.site}` : one.node_id;
    const group = groups.get(key) ?? groups.set(key, { key, members: [], children: [], unlinked: [], isHub: !one.hub }).get(key);
    group.members.push(one);
    groupOf.set(one.node_id, group);
  }
  for (const group of groups.values()) {
    const { members, isHub } = group, gateway = members.find(one => groupOf.has(one.parent) && groupOf.get(one.parent) !== group);
    let above = groupOf.get(gateway?.parent);
    while (above && above !== group) above = above.parent; // two sites can feed each other while their members move
    group.parent = isHub ? root : groupOf.get(gateway && !above ? gateway.parent : members[0].hub);
    group.parent[isHub || gateway || members.some(one => one.carrier) ? "children" : "unlinked"].push(Object.assign(group, { gateway, size: isHub ? HUB_SIZE : spread(members.length) + (members[1] ? 1.1 : 0.55) }));
  }
  return root;
}

/** Give each group an angle, within a wedge that is as wide as its branch needs, and return the groups by level. Those without a link come last. */
function fanOut(root) {
  const levels = [], weigh = group => (group.weight ??= Math.max(group.size, group.children.reduce((sum, one) => sum + weigh(one), 0)));
  function divide(groups, from, wedge, depth) {
    const total = groups.reduce((sum, one) => sum + weigh(one), 0);
    for (const one of groups) {
      const share = (wedge * one.weight) / total;
      (levels[depth] ??= []).push(Object.assign(one, { from, share, angle: from + share / 2 }));
      divide(one.children, from, share, depth + 1);
      from += share;
    }
  }
  divide(root.children, TURN / 4, TURN, 0);
  const rim = levels.length;
  for (const hub of root.children) divide(hub.unlinked, hub.from, hub.share, rim);
  return levels;
}

/** Return the first free spot for a group on the line from the centre through (x, y), starting there. */
function firstFree({ size }, x, y, placed) {
  let far = Math.hypot(x, y);
  const [dx, dy] = far ? [x / far, y / far] : [1, 0], blocked = [];
  for (const other of placed) {
    const overlap = (size + other.size) ** 2 - (other.x * dy - other.y * dx) ** 2, along = other.x * dx + other.y * dy;
    if (overlap > 0) blocked.push([along - Math.sqrt(overlap), along + Math.sqrt(overlap)]);
  }
  for (const [from, to] of blocked.sort((a, b) => a[0] - b[0])) if (from < far && far < to) far = to;
  return { x: dx * far, y: dy * far };
}

/**
 * Return a function that arranges hubs and spokes (`{node_id, name, hub, parent?, site?}` by NodeId) in a box, in pixels.
 * A group stays where the previous call put it, unless it has grown or has a new parent.
 */
export function layout() {
  let before = new Map(), churn = 0, shape, box;
  return (hubs, spokes, width, height) => {
    const levels = fanOut(grow(hubs, spokes)), groups = levels.flat(), aspect = width / height;
    const stays = ({ key, size, gateway, parent }, old = before.get(key)) => old?.size >= size && (!gateway || old.above === parent.key);
    churn += groups.filter(one => !stays(one)).length + before.size - groups.filter(one => before.has(one.key)).length;
    if (churn > MAX_CHURN * groups.length || shape !== aspect || !levels[0].every(one => stays(one))) {
      [before, churn, shape, box] = [new Map(), 0, aspect, [0, 0, 0, 0]];
    }
    const placed = groups.filter(one => stays(one)).map(one => Object.assign(one, before.get(one.key)));
    const room = level => level.reduce((sum, one) => sum + (2 * one.size ** 2) / aspect, 0); // as the square of a radius
    const gap = Math.max(Math.sqrt(room(groups)) / levels.length / 2, 1.2);
    let inner = 0;
    levels.forEach((level, depth) => {
      const ring = depth ? Math.max(inner + gap, Math.sqrt(inner ** 2 + room(level) / 4)) : hubs.size > 1 ? 1.5 * gap : 0;
      for (const one of level.filter(one => !stays(one))) {
        placed.push(Object.assign(one, firstFree(one, Math.cos(one.angle) * ring * aspect, Math.sin(one.angle) * ring, placed), { above: one.parent.key }));
      }
      inner = Math.max(ring, Math.sqrt(inner ** 2 + room(level)));
    });
    before = new Map(groups.map(({ key, x, y, size, above }) => [key, { x, y, size, above }]));
    for (const { x, y, size } of groups) box = [Math.min(box[0], x - size), Math.min(box[1], y - size), Math.max(box[2], x + size), Math.max(box[3], y + size)];
    const scale = [(width - 2 * MARGIN) / (box[2] - box[0]), (height - 2 * MARGIN) / (box[3] - box[1])], unit = Math.min(...scale, MAX_UNIT);
    const centres = groups.map(({ members, x, y }) => ({ members, x: MARGIN + (x - box[0]) * scale[0], y: MARGIN + (y - box[1]) * scale[1], radius: (spread(members.length) + 0.7) * unit }));
    const spots = new Map(centres.flatMap(({ members, x, y }) => members.map((one, at) => {
      const [far, angle] = members.length > MAX_RING ? [0.62 * Math.sqrt(at + 0.5), at * GOLDEN_ANGLE] : [spread(members.length), (at / members.length) * TURN];
      return [one.node_id, { x: tenth(x + Math.cos(angle) * far * unit), y: tenth(y + Math.sin(angle) * far * unit) }];
    })));
    return { spots, unit, groups: centres };
  };
}
