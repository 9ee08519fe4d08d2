// Runs iroh for iroh.js: joins relays, dials hubs, and passes the bytes of each connection to and from a message port.
// A relay delivers to only one endpoint for each key, so all tabs of an origin share this as a worker.

const BINDINGS = new URL("iroh_wasm.js", import.meta.url), MODULE = new URL("iroh_wasm_bg.wasm", import.meta.url);
const JOIN_TIMEOUT = 6e3; // milliseconds; a relay waits 5 s for a hub to vouch
const DIAL_TIMEOUT = 8e3; // milliseconds for a whole attempt, which broker.js gives up after 10 s
const NEXT_HUB_DELAY = 1500; // milliseconds after which the next hub is dialled too, while there is no answer
const NOT_ADMITTED = 4032, BANNED = 4033;

// Tells a relay which of two programs with one key is the older: the start in microseconds, and 8 random bytes.
const instance = crypto.getRandomValues(new Uint8Array(16));
new DataView(instance.buffer).setBigUint64(0, BigInt(Date.now()) * 1000n);

let wasm, loading;
const nodes = new Map(); // by key

/** Answer one request of iroh.js on the port that came with it. */
export function serve({ data, ports: [port] }) {
  if (data.load) (loading ??= load()).then(answer => port.postMessage(answer));
  else runConnection(data, port);
}
if (globalThis.SharedWorkerGlobalScope) globalThis.onconnect = ({ ports: [port] }) => (port.onmessage = serve);

async function load() {
  let file = BINDINGS.href;
  try {
    const bindings = await import(/* webpackIgnore: true */ /* @vite-ignore */ file);
    const response = await fetch(file = MODULE.href);
    if (!response.ok) throw new Error(`HTTP status ${response.status}`);
    await bindings.default({ module_or_path: await response.arrayBuffer() });
    wasm = bindings;
    return {};
  } catch (error) {
    loading = null;
    return { file, why: error.message };
  }
}

// The endpoint of one key. It exists only while connections use it, so a reconnect does not wait for iroh's backoff.
class Node {
  #users = 0; #endpoint; #closing; #relays;
  constructor(key) { this.secret = typeof key === "string" ? wasm.sha256(key) : key; }
  acquire() {
    if (this.#users++) return this.#endpoint;
    this.#relays = new Map();
    return (this.#endpoint = Promise.resolve(this.#closing).then(() => wasm.Endpoint.bind(this.secret)));
  }
  release() {
    if (!--this.#users) this.#closing = this.#endpoint.then(endpoint => endpoint.close().then(() => endpoint.free())).catch(() => {});
  }
  // A second login would take the relay's packets away from the endpoint, so each relay is joined once.
  join(endpoint, url, claim) {
    const relays = this.#relays, forget = error => { relays.delete(url); throw error; };
    if (!relays.has(url)) relays.set(url, endpoint.join(url, claim, JOIN_TIMEOUT).catch(forget));
    return relays.get(url);
  }
}

async function runConnection(request, port) {
  const name = String(request.key), node = nodes.get(name) ?? nodes.set(name, new Node(request.key)).get(name);
  const taken = {}, unlocked = new AbortController();
  let link, attempts, leave, hasLeft, writes = Promise.resolve();
  const left = new Promise(resolve => (leave = resolve)).then(() => void (hasLeft = true));
  port.onmessage = ({ data }) => {
    if (data.taken) taken[data.taken]();
    else if (data.close) leave();
    else writes = writes.then(() => link.write(data.bytes)).then(() => port.postMessage({ written: data.bytes.length }), () => {}); // read() fails too
  };
  // The lock's release may overtake the page's last messages, which therefore get a second to arrive.
  if (request.lock) navigator.locks.request(request.lock, { signal: unlocked.signal }, () => void setTimeout(leave, 1000)).catch(() => {});
  // The page confirms each delivery before the next, so a frozen tab is held back by QUIC's flow control.
  const pump = async (kind, read) => {
    while (!hasLeft) {
      const bytes = await read();
      if (hasLeft) return;
      await new Promise(resolve => {
        taken[kind] = resolve;
        port.postMessage({ [kind]: bytes }, [bytes.buffer]);
      });
    }
  };
  try {
    const endpoint = await node.acquire();
    port.postMessage({ nodeId: endpoint.id() });
    attempts = dial(node, endpoint, request, () => link || hasLeft);
    const winner = await Promise.race([left, Promise.any(attempts)]);
    if (!winner) return;
    link = winner.link;
    for (const attempt of attempts) attempt.then(one => one === winner || one.link.close(), () => {});
    port.postMessage({ opened: { hub: winner.hub } });
    pump("datagram", () => link.datagram()).catch(() => {}); // read() fails too
    await Promise.race([left, pump("bytes", () => link.read())]);
  } catch (error) {
    hasLeft = true;
    port.postMessage({ closed: error.errors ? summarize(error.errors) : describeEnd(error) });
  } finally {
    port.close();
    unlocked.abort();
    await Promise.race([writes, sleep(1000)]);
    // Attempts that are still running have borrowed the endpoint, so it is released after the last of them.
    await Promise.allSettled(attempts?.map(async attempt => (await attempt).link.close()) ?? []);
    node.release();
  }
}

const sleep = milliseconds => new Promise(resolve => setTimeout(resolve, milliseconds));

// Start an attempt for each relay of each hub, and return them. A hub's turn comes when the one before fails or is slow.
function dial(node, endpoint, { hubs, vouchers, invite, secure }, isOver) {
  const claim = endpoint.claim(instance, vouchers, invite), deadline = performance.now() + DIAL_TIMEOUT;
  const attempt = async (hub, relay, turn) => {
    const url = new URL(relay), { origin } = url;
    await turn;
    if (isOver()) throw {};
    const timeLeft = () => Math.max(0, deadline - performance.now());
    const late = sleep(timeLeft()).then(() => { throw { name: "timeout" }; });
    await Promise.race([late, node.join(endpoint, origin, claim)]).catch(error => { throw describeRelayError(error, url, secure); });
    const link = await endpoint.dial(hub, origin, timeLeft()).catch(error => {
      if (error.name === "closed") throw describeEnd(error);
      const what = error.name === "timeout" ? "does not answer" : `cannot be reached (${error.message})`;
      throw { cause: "hub", reason: `the hub ${hub.slice(0, 8)} ${what} through the relay ${origin}; check that it runs and uses this relay` };
    });
    return { hub, link };
  };
  let turn;
  return hubs.flatMap(({ id, relays }) => {
    const started = Promise.resolve(turn), attempts = relays.map(relay => attempt(id, relay, started));
    const delay = Math.min(NEXT_HUB_DELAY, DIAL_TIMEOUT / 2 / hubs.length);
    turn = started.then(() => Promise.race([Promise.allSettled(attempts).then(all => all.some(one => one.value) && sleep(delay)), sleep(delay)]));
    return attempts;
  });
}

// A hub's refusal decides. Otherwise all causes are listed.
function summarize(failures) {
  const reason = [...new Set(failures.map(one => one.reason))].join(". Also, ") || "none of the hubs has a relay";
  return failures.find(one => one.code === NOT_ADMITTED || one.code === BANNED) ?? { ...failures[0], reason };
}

function describeEnd({ name, message, cause }) {
  if (name !== "closed") return { reason: `the connection to the hub failed: ${message}` };
  return { code: (cause < 2 ? 1000 : 4000) + cause, reason: message || "the hub closed the connection" };
}

// The relay's reasons are listed in docs/operate/security.md.
function describeRelayError({ name, message }, { origin, protocol, username: pin, hostname }, secure) {
  const relay = `the relay ${origin}`;
  if (name === "denied") {
    const reason = `${relay} refused this page: ${message}`;
    if (/^(banned|invite |this NodeId)/.test(message)) return { code: message.startsWith("banned") ? BANNED : NOT_ADMITTED, reason };
    return { cause: message.startsWith("hub ") ? "hub" : message.startsWith("key in use") ? "key_in_use" : "relay", reason };
  }
  if (name === "timeout") return { cause: "relay", reason: `${relay} is unreachable: it does not answer` };
  if (name !== "socket") return { cause: "relay", reason: `${relay} does not work as a relay: ${message}` };
  const advice = "start the relay with --tls-cert and a certificate that browsers trust";
  if (protocol === "http:") {
    if (secure && !/^(localhost|127\.[\d.]+|\[::1\])$/.test(hostname)) return { cause: "certificate", reason: `${relay} has no TLS, which an https page requires; ${advice}` };
    return { cause: "relay", reason: `${relay} is unreachable; check that it runs` };
  }
  if (pin) return { cause: "certificate", reason: `${relay} has a self-signed certificate, which a browser does not trust by its pin; ${advice}` };
  // Browsers deliberately give scripts the same error for both causes.
  return { cause: "relay", reason: `${relay} is unreachable, or this browser does not trust its certificate; open ${origin} in a tab to see which` };
}
