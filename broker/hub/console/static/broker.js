// The JavaScript client: connects a web page to a hub as a spoke. Manual: docs/programs/browser.md. Protocol: docs/reference/protocol.md.

const RELEASE = "0.8.0";
const CREDIT = 256; // stream items, or published events of one topic, that may be in flight
const MAX_UNREAD = 1024; // unread events at which a subscription pauses
const MAX_BUFFERED_EVENTS = 16384; // events that a subscription buffers; the hub sends further ones again later
const MAX_POSITIONS_BYTES = 512 << 10; // in a subscribe request, and at most half of a frame
const MAX_SEQUENCES = 65536; // sequences that a subscription tracks
const MAX_LOST_RANGES = 1024; // per sequence
const MAX_OUTBOXES = 1024; // topics with an outbox
const MAX_UNACKED = 1024; // unacknowledged events per topic
const MAX_SEND_BUFFER = 8 << 20; // bytes in the socket's send buffer above which calls are rejected
const MAX_HEADERS_BYTES = 8192; // for all headers of a message, as JSON
const MAX_PATTERNS = 10000; // of one subscription to the log
const LOG_WINDOW = 4 << 20; // bytes of the log that the hub may send ahead of the page
const MAX_STAMPS = 4; // hubs whose last stamp is kept, as in broker/protocol/log/stamp.py
const MAX_REPAIR_REQUESTS = 256; // gaps that are requested together; the hub queues twice as many
const MAX_REPORT_ROWS = 2048; // sequences that are reported together; the hub accepts twice as many in a second
const MAX_ROW_BYTES = 2048, MAX_MESSAGE_ROWS = 512, MAX_ROW_RANGES = 16, MAX_ROW_SAMPLES = 8; // of a topic.report
const REPORT_DELAY = 50, REPORT_INTERVAL = 2e3, REPORT_BURST = 4; // milliseconds after a change, and between reports after a burst
const SYNC_TIMEOUT = 300e3; // milliseconds for which gaps wait for the hub to send what it has queued
const REPAIR_SCHEDULE = [1, 2, 4, 8, 16, 30]; // ages of a gap, in seconds, at which a repair is requested
const REPAIR_TIMEOUT = 32; // age of a gap, in seconds, at which its events are reported as lost
const PING_TIMEOUT = 10e3; // idle milliseconds before a ping, and the time allowed for the reply
// Milliseconds without a message after which a connection counts as dead. A page cannot see part of a message arrive,
// and 1 MiB takes 33 s at 256 kbit/s. On a slower link the limit doubles until the message gets through.
const MIN_SILENCE = 40e3, MAX_SILENCE = 640e3;
const LOGIN_TIMEOUT = 30e3; // milliseconds for a WebSocket to open, and again for its login, which a busy hub queues
const EXPLAIN_TIMEOUT = 3e3; // milliseconds in which the hub must say why it refused a WebSocket
const UNEXPLAINED_ATTEMPTS = 4; // how often a first connection may fail although the hub says that it would accept it
const MOVE_ATTEMPTS = 5; // how often the URL is dialled in the hope that a load balancer picks another hub
const MOVE_TIMEOUT = 4e3; // milliseconds for such a dial, and again for the login; doubled after each timeout
const OFFERED_PING = 0; // the number of the ping whose answer shows that the new hub has the page's operations
const HANDOVER_DELAY = 500; // milliseconds for which a page that has moved offers its operations at both hubs
const ANSWER_TIMEOUT = 3600e3; // milliseconds for which a connected hub may take to confirm a subscription
const SETTLE_TIMEOUT = 5e3; // milliseconds for which settle() waits by default
const TIMEOUT = 30e3; // milliseconds; for calls and acknowledgements, and the longest reconnect delay
const TOPIC = /^(?!call\.|hub\.|topic\.|__)[\w-]+(\.[\w-]+)*$/;
// This also matches a damaged ticket. Taken for a relative URL, its secret would be sent to the web server.
const TICKET = /^\s*(hub\d|relay1)[^/:.]{40,}$|^\s*[0-9a-f]{64}(@|\s*$)|^(?=[^/?]*$).*[a-z2-7]{60}/is;
const PATTERN = /^(([\w-]+|\*)\.)*([\w-]+|\*|>)$/;

const utf8 = text => new TextEncoder().encode(text);
const hex = bytes => Array.from(new Uint8Array(bytes), b => b.toString(16).padStart(2, "0")).join("");
const random = () => hex(crypto.getRandomValues(new Uint8Array(8)));
const failure = (code, message, details) => Object.assign(new Error(message), { code, details });
const retryable = message => failure("EXECUTION_ERROR", message, { retryable: true });
const hangUp = socket => Object.assign(socket, { onmessage: null, onclose: null, onerror() {} }).close(1000);
const address = url => `${url.protocol}//${url.host}${url.pathname}`; // for messages, which must not quote secrets
function check(name, form, code) {
  if (typeof name !== "string" || name.length > 255 || !form.test(name)) throw failure(code, `invalid topic, pattern or operation name: ${name}`);
}
// Validate the headers to send, given as an object, a Map or a Headers. Return a plain object, or undefined if empty.
function checkHeaders(given) {
  if (given == null) return;
  const invalid = message => failure("VALIDATION_ERROR", message);
  if (typeof given !== "object" || Array.isArray(given)) throw invalid("headers must be an object whose values are strings");
  const entries = Symbol.iterator in given ? [...given] : Object.entries(given);
  for (const [name, value] of entries) {
    if (typeof name !== "string" || !name) throw invalid("a header name must be a string that is not empty");
    if (typeof value !== "string") throw invalid(`the header ${name} must be a string, not ${typeof value}`);
  }
  const headers = Object.fromEntries(entries), size = utf8(JSON.stringify(headers)).length;
  if (size > MAX_HEADERS_BYTES) throw invalid(`the headers have ${size} bytes as JSON, and the limit is ${MAX_HEADERS_BYTES}`);
  return entries.length ? headers : undefined;
}
// Return a description of a value in `detail` that JSON turns into null or {}, if there is one.
function findLossyValue(detail) {
  let found;
  JSON.stringify(detail, (key, value) => {
    const kind = Object.prototype.toString.call(value).slice(8, -1), where = key && ` in the field "${key}"`;
    if (typeof value === "number" && !Number.isFinite(value)) found ??= `${value}${where}`;
    else if (value instanceof Object && !/^(Object|Array|Number|String|Boolean|Function)$/.test(kind) && JSON.stringify(value) === "{}") found ??= `the ${kind}${where}`;
    return value;
  });
  return found;
}
// Give a received event its `headers`. The hub does not check those of events, so only strings are taken.
function withHeaders(event) {
  const { headers, traceparent } = event.meta ?? {}, sent = headers instanceof Object && !Array.isArray(headers) ? headers : {};
  const entries = [["traceparent", traceparent], ...Object.entries(sent)];
  return { ...event, headers: Object.fromEntries(entries.filter(([, value]) => typeof value === "string")) };
}

/** An error that an operation's handler means for its caller, whatever scopes that has. */
export class CallError extends Error {}

/** Connect to a hub, by default the one that served this file. broker.d.ts describes the whole API. */
export async function connect(target = "ws", options = {}) {
  if (target === "") throw failure("VALIDATION_ERROR", "the hub's URL or ticket is empty");
  if (options.receipts && options.observer) throw failure("VALIDATION_ERROR", "an observer is left out of receipts; pass either receipts or observer");
  const { signal } = options, isTicket = typeof target === "string" && TICKET.test(target);
  const route = isTicket ? await irohRoute(target, options) : webSocketRoute(target);
  const login = isTicket || options.token ? null : await identity(options.keyPair);
  signal?.throwIfAborted();
  const hub = new Hub(route, { ...options, invite: options.invite ?? route.invite }, login), abort = () => hub.close(signal.reason);
  signal?.addEventListener("abort", abort);
  await new Promise(done => hub.addEventListener("__state", done, { once: true }));
  signal?.removeEventListener("abort", abort);
  if (hub.error) throw hub.error;
  return hub;
}

// The base of relative URLs: this file, or the page if a bundler has removed or rewritten the file's URL.
const baseUrl = () => (/^http/.test(import.meta.url) ? import.meta.url : globalThis.location?.href ?? import.meta.url);

// A route says how a hub is reached. `open(n, hubs)` returns a socket to the n-th of its `count` possible endpoints, and
// `explain()` resolves to the hub's {reason, message} for refusing one, or to undefined if no hub answers. `host` is
// what a login signs; without it, the transport proves the NodeId.
async function irohRoute(ticket, options) {
  const file = new URL(options.iroh ?? "iroh.js", (options.iroh && globalThis.location?.href) || baseUrl()).href;
  // The specifier is computed, so that bundlers leave iroh.js and its WebAssembly out of the bundle.
  const { open } = await import(/* webpackIgnore: true */ /* @vite-ignore */ file).catch(error => {
    throw failure("NO_MODULE", `a ticket needs iroh.js, which could not be loaded from ${file}; serve the files of "make wasm" there, or set the option iroh`, error);
  });
  const iroh = await open(ticket, options);
  return { invite: iroh.invite, name: "the hub", count: 1, open: (_, hubs) => iroh.dial(hubs), explain: async () => {} };
}
function webSocketRoute(target) {
  let url;
  try {
    url = new URL(new URL(target, baseUrl()).href.replace(/^http/, "ws"));
  } catch { /* the browser's own error would quote an invite's secret */ }
  if (!/^wss?:$/.test(url?.protocol) || !/^(#invite=[0-9a-f]{64})?$/.test(url.hash)) {
    throw failure("VALIDATION_ERROR", "the hub's URL must start with wss://, ws://, https:// or http://, and may end with #invite= and 64 hex digits");
  }
  if (!globalThis.WebSocket) throw failure("UNREACHABLE", 'there is no WebSocket class; use Node 22, or set globalThis.WebSocket to that of the package "ws"');
  const invite = url.hash.slice("#invite=".length) || undefined;
  url.hash = "";
  // The URL is that of the hub, with the endpoint at /ws below it, or that of the endpoint, which a proxy may rename.
  const below = Object.assign(new URL(url), { pathname: url.pathname.replace(/(\/ws)?\/*$/, "/ws") });
  const urls = below.href === url.href ? [url] : url.pathname.endsWith("/") ? [below, url] : [url, below];
  const ask = async one => { // POST, because a browser sends no Origin with a GET to the page's own origin
    const request = { method: "POST", credentials: "omit", signal: AbortSignal.timeout(EXPLAIN_TIMEOUT) };
    const { reason, message } = await (await fetch(one.href.replace(/^ws/, "http"), request)).json();
    if (reason === undefined || typeof message !== "string") throw new TypeError("not a hub");
    return { reason, message };
  };
  return {
    invite, host: url.host, name: address(url), count: urls.length,
    open: n => new WebSocket(urls[n], "alkhub.1"),
    explain: () => Promise.any(urls.map(ask)).catch(() => {}),
  };
}

// Load or create the key that all tabs of this origin share. Scripts cannot export its private half.
async function storedKeyPair() {
  const result = request => new Promise((resolve, reject) => {
    request.onsuccess = () => resolve(request.result);
    request.onerror = () => reject(request.error);
  });
  const fresh = await crypto.subtle.generateKey("Ed25519", false, ["sign"]), db = indexedDB.open("broker");
  // The console takes over only a key without `forPages` (key.js).
  db.onupgradeneeded = () => db.result.createObjectStore("keys").add({ ...fresh, forPages: true }, 0);
  const keys = await result((await result(db)).transaction("keys").objectStore("keys").get(0));
  db.result.close();
  return keys;
}
async function identity(keys) {
  if (keys && keys.privateKey?.algorithm?.name !== "Ed25519") throw failure("VALIDATION_ERROR", "keyPair must be an Ed25519 CryptoKeyPair");
  try {
    keys ??= await storedKeyPair();
    return { key: keys.privateKey, id: hex(await crypto.subtle.exportKey("raw", keys.publicKey)) };
  } catch (error) {
    throw failure("NO_KEY", "cannot create a key: that requires https or localhost, Ed25519 and IndexedDB; pass a token instead", error);
  }
}

// An async FIFO queue. read() yields the remaining items after end(), then throws its error, if any.
class Queue {
  items = [];
  #waiting = [];
  push(...items) {
    this.items.push(...items);
    for (const wake of this.#waiting.splice(0)) wake();
  }
  end(error) {
    this.ended ??= { error };
    this.push();
  }
  discard() {
    this.items.length = 0;
    this.discarded = true;
  }
  async *read() {
    while (this.items.length || !this.ended) {
      if (this.items.length) yield this.items.shift();
      else await new Promise(wake => this.#waiting.push(wake));
    }
    if (this.ended.error) throw this.ended.error;
  }
}

// Ranges are sorted lists of [first, last].
const within = (ranges, a, b) => ranges.map(([x, y]) => [Math.max(x, a), Math.min(y, b)]).filter(([x, y]) => x <= y);
const without = (ranges, a, b) => [...within(ranges, 0, a - 1), ...within(ranges, b + 1, Infinity)];
const size = ranges => ranges.reduce((sum, [a, b]) => sum + b - a + 1, 0);
function withRange(ranges, [a, b]) {
  for (const [x, y] of ranges) if (x <= b + 1 && y >= a - 1) [a, b] = [Math.min(x, a), Math.max(y, b)];
  return [...without(ranges, a, b), [a, b]].sort((x, y) => x[0] - y[0]);
}

// What has happened to a sequence since its last report, for the hub's metrics.
class Counts {
  events = 0; bytes = 0; repaired = 0; lost = 0; latency = []; #timed = 0;
  add(text, isRepaired, sentAt) {
    this.events++;
    this.bytes += utf8(text).length;
    this.repaired += isRepaired;
    if (!Number.isSafeInteger(sentAt) || sentAt < 0) return;
    const slot = this.#timed++ < MAX_ROW_SAMPLES ? this.latency.length : Math.floor(Math.random() * this.#timed); // reservoir sampling
    if (slot < MAX_ROW_SAMPLES) this.latency[slot] = Date.now() - sentAt;
  }
}

// The events of one topic, publisher and epoch. Each sequence number from `start` to `top` is delivered, held back
// behind a gap, in a gap, or lost. `assumed` means that the hub has not confirmed `start`.
class Sequence {
  gaps = []; lost = []; held = [];
  lowestReceived = Infinity;
  past = 0; // numbers up to here are requested history, and do not count as repaired
  waited = 0; // seconds since the oldest gap opened; -Infinity while the hub is replaying by itself
  history = 0; // numbers up to here were published before the subscription began
  forgotten = 0; // lost ranges up to here are no longer in `lost`
  unsure = false; // whether events before `start` may have been missed
  counts = new Counts();
  constructor(of, start, assumed) {
    Object.assign(this, { of, start, assumed, top: start - 1 });
  }
  get next() { return this.gaps[0]?.[0] ?? this.top + 1; }
  extendTo(seq) {
    if (seq > this.top) [this.gaps, this.top] = [withRange(this.gaps, [this.top + 1, seq]), seq];
  }
  fill(a, b) {
    this.extendTo(b);
    const filled = within(this.gaps, a, b);
    this.gaps = without(this.gaps, a, b);
    return filled;
  }
  confirmStart(first) {
    first = Math.min(first, this.lowestReceived);
    if (this.next === this.start && first > this.start) this.fill(1, (this.start = first) - 1);
    this.assumed = false;
  }
  position() { // returns [first, last, lost] for a report
    const first = this.unsure ? 1 : this.start, last = this.next - 1;
    const lost = within([[1, Math.max(this.forgotten, this.start - 1)], ...this.lost], first, last);
    const oldest = lost.splice(0, lost.length - MAX_ROW_RANGES + 1);
    return [first, last, oldest.length ? [[oldest[0][0], oldest.at(-1)[1]], ...lost] : lost];
  }
}

// Tells the hub which events have arrived, for receipts. It follows the rules of broker/protocol/reports/tally.py.
class Reporter {
  #changed = new Map(); #allowedAt = -Infinity; #timer; #send; // #changed has each sequence's subscription
  constructor(send) { this.#send = send; }
  add(sequence, subscription) {
    this.#changed.set(sequence, subscription);
    this.#schedule();
  }
  forget(sequence) { this.#changed.delete(sequence); }
  #schedule() {
    this.#timer ??= setTimeout(() => {
      this.#allowedAt = Math.max(this.#allowedAt, performance.now() - (REPORT_BURST - 1) * REPORT_INTERVAL) + REPORT_INTERVAL;
      this.report();
    }, Math.max(REPORT_DELAY, this.#allowedAt - performance.now()));
  }
  // Report the changed sequences, those with new events first. With `ending`, this is that subscription's last report.
  report(ending) {
    const due = [...this.#changed].filter(([, owner]) => !ending || owner === ending).sort(([a], [b]) => !a.counts.events - !b.counts.events);
    const taken = due.slice(0, MAX_REPORT_ROWS), losses = {}; // several subscriptions may have lost the same events
    this.#send(taken.map(([one]) => {
      const { events, bytes, repaired, lost, latency } = one.counts, key = Object.values(one.of), counted = losses[key] ?? 0;
      [one.counts, losses[key]] = [new Counts(), Math.max(lost, counted)];
      return [...key, ...one.position(), [events, bytes, 0, 0, repaired, 0, losses[key] - counted], latency];
    }));
    for (const [one] of ending ? due : taken) this.forget(one);
    if (!ending || !this.#changed.size) this.#timer = clearTimeout(this.#timer);
    if (this.#changed.size) this.#schedule();
  }
}

// Return the reason for the verdict "unknown", given the hub's code for it.
const unknownReason = gap => ({
  life: "the hub was killed or replaced",
  other_log: "the position is from another hub or store, or the hub has restarted without a disk",
  restored: "the hub's store has lost events, was restored from a backup, or was down while other hubs ran",
  rules: "retention rules excluded some of the topics for a time",
  patterns: "the position was saved with other patterns",
  withheld: "the hub's store was restored, so it withholds last values that may be out of date; publish them again, or release them with `broker group TICKET --accept-loss`",
  values_deleted: "the hub has deleted last values because its store was full or it had too many topics",
}[gap] ?? (["no_gossip", "no_swarm", "not_copied", "missed"].includes(gap) ? "events at another hub do not reach this one"
  : "the hub no longer knows which events were missed"));

// Give a reader its first reason for the verdict "unknown". It is logged, because a listener has no verdict.
function doubt(reader, why) {
  if (!reader.why) console.warn(`broker.js: the subscription to ${reader.patterns.slice(0, 5).join(", ")} may have missed events (verdict unknown): ${why}`);
  reader.why ||= why;
}
const matcher = patterns => new RegExp(`^(${patterns.map(one => one.replaceAll(".", "\\.").replaceAll("*", "[^.]+").replace(">", ".+")).join("|")})$`);

// An async iterable of events. It follows the rules of broker/protocol/topics/sequence.py, for delivery by stream only.
class Subscription {
  why = ""; lost = 0; repaired = 0; datagramsDropped = 0;
  #queue = new Queue(); #sequences = new Map(); #withGaps = new Set(); #pendingTags = new Set();
  #withheld = new Map(); #isReleased = false; // by topic, the last values from before a restore that nothing has replaced
  #broken = new Set(); #rewindTag; // the topics whose stream is of no use until the hub has rewound it, and that request
  #held = 0; #settling = 0; #link; #since; #watermarks; #match; #unknownHistory; #evicted; #finalVerdict;
  constructor(link, patterns, since) {
    if (since?.log) throw failure("VALIDATION_ERROR", 'a subscription that starts at saved positions needs carrier: "log"');
    if (since != null && !["start", "last"].includes(since) && !(Number.isSafeInteger(since) && since >= 0)) {
      throw failure("VALIDATION_ERROR", `since must be "start", "last" or a sequence number, not ${String(since)}`);
    }
    this.#match = matcher(patterns);
    [this.#link, this.patterns, this.#since] = [link, patterns, since];
  }
  get verdict() {
    if (this.#finalVerdict) return this.#finalVerdict;
    if (this.lost) {
      const ranges = [...this.#sequences.values()].flatMap(one => one.lost), more = this.lost - size(ranges);
      return `lost(${ranges.map(([a, b]) => `[${a}, ${b}]`).concat(more ? `${more} more` : []).join(", ")})`;
    }
    if (this.#isPending()) return "pending";
    if (this.why) return "unknown";
    return this.repaired ? `repaired(${this.repaired})` : "complete";
  }
  get _isAnswered() { return !!(this.#watermarks || this.#finalVerdict); }
  #isPending() { return !this.#link.live() || this.#pendingTags.size || this.paused || this.#withGaps.size; }
  async settle({ timeout = SETTLE_TIMEOUT } = {}) {
    if (this.#finalVerdict) return this.verdict;
    const deadline = Date.now() + timeout, isPublished = this.#link.published(this.#match);
    const mayAsk = () => this.#watermarks && isPublished(); // the hub must confirm the start first
    if (!mayAsk()) await this.#link.until(() => this.#finalVerdict || mayAsk(), deadline);
    if (this.#finalVerdict || !mayAsk()) return this.lost || this.#finalVerdict === "unknown" ? this.verdict : "pending";
    this.#subscribe({ settle: true });
    this.#link.pause(); // the hub treats a subscribe as a resume
    this.#settling++;
    await this.#link.until(() => this.#finalVerdict || !this.#isPending(), deadline);
    this.#settling--;
    return this.verdict;
  }
  async *[Symbol.asyncIterator]() {
    try {
      for await (const event of this.#queue.read()) {
        if (this.#queue.discarded) return;
        if (this.paused && !this.#finalVerdict && this.#queue.items.length <= MAX_UNREAD / 2) {
          this.paused = false;
          if (this.#broken.size) this.#subscribe();
          else this.#request("topic.resume");
        }
        yield event;
      }
    } finally { this.close(); }
  }
  positions() {
    throw failure("VALIDATION_ERROR", 'positions() needs a subscription with carrier: "log"');
  }
  close(error) {
    this._end(error);
    this.#queue.discard();
  }
  _end(error) { // unlike close(), this leaves the buffered events to be read
    this.#finalVerdict ??= error && !this.lost ? "pending" : this.verdict;
    this.#queue.end(error);
    this.#link.leave(this);
    this.#link.recheck();
  }
  _onRefused(error) {
    this.why ||= error.message;
    if (this.#watermarks) this.#pendingTags.clear();
    this.#finalVerdict ??= this.verdict;
    this._end(error);
  }
  #request(type, detail) {
    const tag = random();
    this.#pendingTags.add(tag);
    this.#link.send(type, { topics: this.patterns, tag, ...detail });
    return tag;
  }
  _onConnect() {
    this.#pendingTags.clear();
    for (const one of this.#withGaps) one.waited = 0;
    for (const one of this.#sequences.values()) this.#link.reporter?.add(one, this); // this hub may lack earlier reports
    this.#subscribe();
    if (this.#settling) this.#subscribe({ settle: true }); // only this reply covers what the hub holds back
  }
  // The hub resends what is missing in its own order. Repairs, one publisher at a time, would not keep that.
  #subscribe(more) {
    const again = !!this.#watermarks, topics = new Set([...(more ? [] : this.#withGaps)].map(one => one.of.topic));
    for (const topic of topics) this.#broken.add(topic);
    const since = again ? { ...this.#positions(topics), "": this.#watermarks } : this.#since;
    const tag = this.#request("__subscribe", { policy: "drop_oldest", again, since, last: this.#since === "last" || undefined, ...more });
    if (!more) this.#rewindTag = tag;
  }
  // Return how far some topics have been read: for each publisher, its first epoch with a gap, or else its newest.
  #positions(topics) {
    const chosen = new Map(), found = Object.create(null);
    for (const one of topics.size ? this.#sequences.values() : []) {
      const key = `${one.of.topic} ${one.of.author}`;
      if (topics.has(one.of.topic) && !chosen.get(key)?.gaps.length) chosen.set(key, one);
    }
    let room = Math.min(MAX_POSITIONS_BYTES, this.#link.maxFrameBytes() / 2 || Infinity);
    for (const { of: { topic, author, epoch }, next } of chosen.values()) {
      if ((room -= topic.length + author.length + epoch.length + 40) < 0) break;
      (found[topic] ??= {})[author] = [epoch, next - 1];
    }
    return found;
  }
  // Apply `change` to a sequence, creating it if necessary, and deliver the events that are then in order.
  #update({ topic, author, epoch }, firstSeen, change, start = 1) {
    if (!this.#match.test(topic)) return;
    const key = `${topic} ${author} ${epoch}`, all = this.#sequences, known = all.get(key);
    const one = known ?? new Sequence({ topic, author, epoch }, this.#evicted ? firstSeen : start, !!this.#watermarks);
    if (!known && this.#evicted) one.unsure = true;
    if (all.set(key, one).size > MAX_SEQUENCES) {
      this.#link.reporter?.forget(all.values().next().value);
      this.#evicted = all.delete(all.keys().next().value);
      doubt(this, "the subscription has met more publishers than it can remember");
    }
    change(one, known);
    this.#deliver(one);
  }
  #deliver(one) {
    for (; one.held[0]?.meta.seq < one.next; this.#held--) this.#queue.push(withHeaders(one.held.shift()));
    this.#link.reporter?.add(one, this);
    if (one.gaps.length) this.#withGaps.add(one);
    else { this.#withGaps.delete(one); one.waited = 0; }
    if (this.paused || this.#queue.items.length < MAX_UNREAD) return;
    this.paused = true;
    this.#link.pause();
  }
  _onEvent(event, ownCopy, text) {
    const { seq, ts } = event.meta;
    if (this.#watermarks) this.#update({ ...event.meta, topic: event.type }, seq, one => {
      if (this.#withheld.size) this.#endWithholding(one, seq);
      const missed = seq <= one.top && seq > one.past;
      if (seq <= one.top && !within(one.gaps, seq, seq).length) return;
      if (seq <= one.top) one.waited = Math.min(one.waited, 0);
      one.lowestReceived = Math.min(one.lowestReceived, seq);
      if (this.#queue.items.length >= MAX_BUFFERED_EVENTS) this.#broken.add(event.type);
      if (this.#broken.has(event.type) || (seq > one.next && this.#queue.items.length + this.#held >= MAX_BUFFERED_EVENTS)) return one.extendTo(seq);
      one.fill(seq, seq);
      const copy = ownCopy(); // the first subscription that takes the event gets the original, and counts it
      if (this.#link.reporter && copy === event) one.counts.add(text, missed, seq > one.history ? ts : undefined);
      one.held.splice(one.held.findLastIndex(held => held.meta.seq < seq) + 1, 0, copy);
      this.#held++;
      this.repaired += missed;
    });
  }
  // Take a released last value although it lies before the start, unless a newer event has come first.
  #endWithholding(one, seq) {
    const { topic, author, epoch } = one.of, value = this.#withheld.get(topic);
    if (this.#isReleased && value?.author === author && value.epoch === epoch && value.to === seq && one.top === seq) [one.start, one.top] = [seq, seq - 1];
    if (seq >= one.start) this.#withheld.delete(topic);
  }
  _onDatagram(event, ownCopy) {
    if (!this.#match.test(event.type)) return;
    if (this.#queue.items.length < MAX_UNREAD) this.#queue.push(withHeaders(ownCopy().detail));
    else this.datagramsDropped++;
  }
  _onLost(what) {
    if (this.#watermarks) this.#update(what, what.from, one => this.#markLost(one, what.from, what.to));
  }
  _onPending({ topic, author, epoch }) { // the publisher is still resending, so restart the repair timeout
    const one = this.#sequences.get(`${topic} ${author} ${epoch}`);
    if (one) one.waited = Math.min(one.waited, 1);
  }
  #doubtStart(one) {
    one.unsure = true;
    doubt(this, "the subscription could not learn where a publisher's sequence starts");
  }
  #markLost(one, a, b) {
    const gone = one.fill(a, b);
    one.lost = gone.reduce(withRange, one.lost);
    for (const [, end] of one.lost.splice(0, one.lost.length - MAX_LOST_RANGES)) one.forgotten = Math.max(one.forgotten, end);
    one.counts.lost += size(without(gone, 1, one.history));
    this.lost += size(gone);
    if (gone.length) this.#link.reportError(failure("LOST", `${size(gone)} events of ${one.of.topic} were lost`));
  }
  _onBegin({ at, tag, mark, gap, topics, asked, more, withheld, released }, hub) {
    const answer = this.#pendingTags.has(tag), startConfirmed = !!this.#watermarks;
    for (const [topic, author, epoch, seq] of (answer && withheld) || []) {
      if (this.#withheld.size < MAX_REPAIR_REQUESTS) this.#withheld.set(topic, { topic, author, epoch, from: seq, to: seq });
    }
    if (released && !more && (answer || !tag)) {
      this.#isReleased = true;
      for (const value of this.#withheld.values()) this.#link.send("topic.repair", value);
    }
    if (gap && (answer || (!tag && (topics?.some(one => this.#match.test(one)) ?? true)))) {
      this.#unknownHistory ||= gap !== "values_deleted"; // that casts no doubt on where sequences start
      if (gap === "refused") this.why ||= "the hub has refused a pattern"; // its error follows
      doubt(this, unknownReason(gap));
    }
    if (!answer && (!startConfirmed || (tag && at))) return;
    // If the history is unknown, a sequence may have begun earlier than this hub reports.
    const missed = startConfirmed && (!!this.#unknownHistory || (!answer && this.#pendingTags.size > 0));
    for (const [topic, author, epoch, first, newest] of at ?? []) {
      this.#update({ topic, author, epoch }, newest + 1, (one, known) => {
        if (!known) {
          one.assumed = missed && first > 1;
          if (!answer || !startConfirmed) one.past = newest;
          if (!startConfirmed) one.history = newest;
        } else if (one.assumed && (asked || !missed)) {
          one.confirmStart(first);
          if (missed && one.start > 1) this.#doubtStart(one);
        }
        if (answer && gap !== "life" && !one.gaps.length) one.waited = -Infinity; // the hub replays it unprompted
        one.extendTo(newest);
      }, missed ? 1 : first);
    }
    if (more || !mark || !(this.#pendingTags.delete(tag) || !(at || this.#pendingTags.size))) return;
    if (answer && tag === this.#rewindTag) this.#broken.clear();
    const [incarnation, number] = (this.#watermarks ??= {})[hub] ?? [];
    if (incarnation !== mark[0] || number < mark[1]) this.#watermarks[hub] = mark;
    if (!at) for (const one of this.#withGaps) one.waited = Math.max(one.waited, 0);
  }
  // Request repairs and expire gaps. Counts ticks, not elapsed time, so that sleep does not turn gaps into losses.
  // `round` counts the gaps of all subscriptions that have aged in this tick, and the requests for them.
  _tick(round) {
    for (const one of this.paused ? [] : this.#withGaps) {
      if (round.requests >= MAX_REPAIR_REQUESTS) return;
      round.aged += one.waited >= 0;
      if (++one.waited === 1) [one.requestedUpTo, one.past] = [one.top, 0];
      const gaps = within(one.gaps, 1, one.requestedUpTo);
      if (REPAIR_SCHEDULE.includes(one.waited)) {
        const ranges = gaps.length > MAX_REPAIR_REQUESTS ? [[gaps[0][0], gaps.at(-1)[1]]] : gaps;
        for (const [from, to] of ranges) this.#link.send("topic.repair", { ...one.of, from, to });
        round.requests += ranges.length;
      } else if (one.waited >= REPAIR_TIMEOUT) {
        if (one.assumed && gaps[0]?.[0] === one.start) { one.confirmStart(gaps[0][1] + 1); this.#doubtStart(one); }
        this.#markLost(one, 1, one.requestedUpTo);
        one.waited = 0;
        this.#deliver(one);
      }
    }
  }
}

// A position in the hub's log, laid out as in broker/protocol/log/token.py.
class Token {
  static #FIELDS = { offset: 41, count: 49, values: 65 }; // where each 64-bit field starts
  static #BODY = 73; // bytes before the checksum
  #view;
  constructor(text) {
    this.text = text;
    this.#view = new DataView(Uint8Array.from(atob(text.replaceAll("-", "+").replaceAll("_", "/")), c => c.charCodeAt(0)).buffer);
  }
  static isValid(text) {
    return /^A[Q-Za-f][\w-]{101}$/.test(text) && new Token(text).with({}) === text; // version 1, and the checksum fits
  }
  get(field) { return Number(this.#view.getBigUint64(Token.#FIELDS[field], true)); }
  with(fields) { // returns the text of a changed copy
    const view = new DataView(this.#view.buffer.slice()), bytes = new Uint8Array(view.buffer);
    for (const [field, value] of Object.entries(fields)) view.setBigUint64(Token.#FIELDS[field], BigInt(value), true);
    let crc = -1;
    for (const byte of bytes.subarray(0, Token.#BODY)) {
      crc ^= byte;
      for (let bit = 0; bit < 8; bit++) crc = (crc >>> 1) ^ (crc & 1 ? 0xedb88320 : 0);
    }
    view.setInt32(Token.#BODY, ~crc, true);
    return btoa(String.fromCharCode(...bytes)).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
  }
}

// An async iterable of the events in the hub's log. It follows the rules of broker/protocol/log/progress.py.
class LogSubscription {
  why = ""; lost = 0; repaired = 0; datagramsDropped = 0;
  #queue = new Queue(); #id = random(); #text = "";
  #used = 0; #freed = 0; // bytes of credit that have not been given back, and those of them that the page has read
  #newest; #taken; // the last entry that was queued, and the last that the page took; each knows the position after it
  #sync = 0; // the number of the latest request for the log's end on this connection
  #settling = 0; #link; #token; #head; #finalVerdict;
  constructor(link, patterns, since) {
    const start = since?.log ?? since ?? "now";
    if (typeof start !== "string" || !(["now", "start", "last"].includes(start) || Token.isValid(start))) {
      throw failure("VALIDATION_ERROR", 'with carrier "log", since must be "start", "last" or the unchanged result of positions()');
    }
    if (patterns.length > MAX_PATTERNS) throw failure("LIMIT", `a subscription to the log can have ${MAX_PATTERNS} patterns, not ${patterns.length}`);
    [this.#link, this.patterns] = [link, patterns];
    this.#newest = this.#taken = { position: () => start };
  }
  get verdict() {
    if (this.#finalVerdict) return this.#finalVerdict;
    if (this.why) return "unknown"; // never hidden by "pending", because positions() has passed it already
    if (this.lost) return `lost(${this.lost})`;
    return this.#isPending() ? "pending" : "complete";
  }
  get _isAnswered() { return !!(this.#token || this.#finalVerdict); }
  #isPending() {
    const hasReachedHead = this.#token?.get("offset") >= this.#head && !this.#token.get("values");
    return !this.#link.live() || !hasReachedHead || this.#used >= LOG_WINDOW;
  }
  async settle({ timeout = SETTLE_TIMEOUT } = {}) {
    if (this.#finalVerdict) return this.verdict;
    const deadline = Date.now() + timeout, isPublished = this.#link.published(matcher(this.patterns));
    if (!isPublished()) await this.#link.until(() => this.#finalVerdict || isPublished(), deadline);
    if (this.#finalVerdict || !isPublished()) return this.verdict.replace("complete", "pending");
    this.#askForHead();
    this.#settling++;
    await this.#link.until(() => this.#finalVerdict || !this.#isPending(), deadline);
    this.#settling--;
    return this.verdict;
  }
  #askForHead() {
    this.#head = undefined;
    this.#link.send("topic.log.credit", { id: this.#id, credit: 0, sync: ++this.#sync });
  }
  positions() { return { log: this.#taken.position() }; }
  async *[Symbol.asyncIterator]() {
    try {
      for await (const entry of this.#queue.read()) {
        if (this.#queue.discarded) return;
        if ((this.#freed += entry.size) > LOG_WINDOW / 4 && !this.#finalVerdict) {
          this.#link.send("topic.log.credit", { id: this.#id, credit: this.#freed });
          [this.#used, this.#freed] = [this.#used - this.#freed, 0];
        }
        this.#taken = entry;
        yield entry.event;
      }
    } finally { this.close(); }
  }
  close(error) {
    this._end(error);
    this.#queue.discard();
  }
  #onRefused(error) {
    this.#finalVerdict ??= this.lost ? this.verdict : "unknown";
    this.why ||= error.message;
    this._end(error);
  }
  _end(error) {
    this.#finalVerdict ??= error ? this.verdict.replace("complete", "pending") : this.verdict;
    this.#queue.end(error);
    this.#link.leaveLog(this, this.#id);
    this.#link.recheck();
  }
  _onConnect() {
    const log = this.#newest.position(), since = log === "now" ? null : ["start", "last"].includes(log) ? log : { log };
    [this.#text, this.#head, this.#sync, this.#used, this.#freed] = ["", undefined, 0, this.#used - this.#freed, 0];
    this.#link.send("topic.log.open", { id: this.#id, topics: this.patterns, credit: LOG_WINDOW - this.#used, since });
    if (this.#settling) this.#askForHead();
  }
  _onBatch({ id, token, text = "", more, size = 0, last, lost = 0, why, gap, sync, head = 0, code }) {
    if (id !== this.#id) return;
    if (code) {
      const error = failure(code, `the hub has refused the subscription: ${why}`);
      this.#onRefused(error);
      return this.#link.reportError(error);
    }
    this.#text += text;
    if (more) return;
    const [offsets, ...events] = this.#text ? this.#link.parse(this.#text) : [[]], end = (this.#token = new Token(token));
    events.forEach((event, n) => {
      const after = events.length - 1 - n;
      const position = () => end.with(last ? { values: offsets[n] + 2 } : { offset: offsets[n] + 1, count: end.get("count") - after });
      this.#queue.push((this.#newest = { event: withHeaders(event), size: after ? 0 : size, position }));
    });
    this.#newest.position = () => token;
    [this.#text, this.#used, this.lost] = ["", this.#used + size, this.lost + lost];
    if (sync === this.#sync) this.#head = head;
    if (gap) doubt(this, unknownReason(gap));
    if (lost) this.#link.reportError(failure("LOST", `${lost} events of ${this.patterns.join(", ")} were lost`));
  }
}

/** A connection to a hub. Fires `__state` when `state` changes, and `__error` for lost events and hub errors. */
class Hub extends EventTarget {
  state = "connecting";
  #calls = new Map(); #runningHandlers = new Map(); #operations = new Map(); #outboxes = new Map(); #listeners = new Map();
  #published = 0; #unsent = []; // the events of all topics, in publish order
  #resuming = new Set(); // the topics whose topic.head the hub has not answered
  #waiting = new Set(); // those of them that the hub says it makes wait, which alone the others may pass
  #subscriptions = new Set(); #logSubscriptions = new Set(); #lifetime = new AbortController();
  #conditions = new Set(); // a check for each wait of link.until
  #onOffered; // starts the handover at the hub that was left last, unless that has begun
  #endMove; // gives up the attempt to move to another hub, if there is one
  #formerHubs = new Set(); #movedCalls = new Map(); // what ends each connection to a hub that was left; its socket by request id
  #endpoint = 0; #unexplained = 0; #startedAt = Date.now(); // of the search for the first connection
  #maxSilence = MIN_SILENCE; #pingedAt = 0; #syncDeadline = 0;
  #failedAttempts = 0; #route; #options; #key; #socket; #lastReceivedAt; #waitingSince; #retryTimer; #maxFrameBytes; #hasWarned;
  #link = {
    live: () => this.state === "open" && Date.now() - this.#lastReceivedAt < TIMEOUT,
    send: (type, detail) => this.#send(type, detail),
    maxFrameBytes: () => this.#maxFrameBytes,
    parse: text => (this.#options.parse ?? JSON.parse)(text),
    reportError: error => this.#emit("__error", error),
    until: (isDone, deadline) => new Promise(resolve => { // resolves at the deadline too
      const finish = () => { clearTimeout(timer); this.#conditions.delete(check); resolve(); }, check = () => isDone() && finish();
      const timer = setTimeout(finish, Math.min(deadline - Date.now(), 2 ** 31 - 1));
      this.#conditions.add(check);
      check();
    }),
    published: match => { // returns a check whether the hub has acknowledged or refused the events so far on some topics
      const ends = [...this.#outboxes].filter(([topic]) => match.test(topic)).map(([topic, box]) => [topic, box, box.seq]);
      return () => ends.every(([topic, box, seq]) => box.acked >= seq || this.#outboxes.get(topic) !== box);
    },
    recheck: () => this.#conditions.forEach(check => check()),
    pause: () => {
      const all = [...this.#subscriptions];
      this.#sendUnwanted("topic.pause", all.flatMap(one => one.patterns), all.filter(one => !one.paused));
    },
    leave: one => {
      this.#link.reporter?.report(one); // the hub ignores a report that follows the unsubscribe
      if (this.#subscriptions.delete(one)) this.#sendUnwanted("__unsubscribe", one.patterns, [...this.#subscriptions]);
      this.#link.pause();
    },
    leaveLog: (one, id) => this.#logSubscriptions.delete(one) && this.#send("topic.log.close", { id }),
  };
  constructor(route, options, identity) {
    super();
    [this.#route, this.#options, this.#key, this.nodeId] = [route, options, identity?.key, identity?.id];
    const { signal } = this.#lifetime, ticker = setInterval(() => this.#tick(), 1000);
    const on = (type, action) => globalThis.addEventListener?.(type, action, { signal, capture: true });
    const wake = () => this.#maxFrameBytes && this.state !== "open" && !document.hidden && this.#dial();
    signal.onabort = () => clearInterval(ticker);
    on("visibilitychange", wake);
    on("pageshow", wake);
    if (options.receipts) this.#link.reporter = new Reporter(rows => this.#sendReport(rows));
    on("pagehide", () => this.#link.reporter?.report());
    // An open socket would keep the page out of the back/forward cache. This event follows pagehide and
    // visibilitychange, so the page's handlers of those can still publish.
    on("freeze", () => this.#maxFrameBytes && this.#onDisconnect("the page was suspended"));
    try { this.#dial(); } catch (error) { this.#lifetime.abort(); throw error; } // such as ws:// in an https page
  }

  /** Call an operation and return its result. */
  async call(id, input, options) {
    for await (const output of this.stream(id, input, { timeout: TIMEOUT, ...options, stream: false })) return output;
  }
  /** Call a streaming operation and yield its items. Leaving the loop cancels the call. */
  async *stream(operationId, input, { timeout, signal, headers, to, credit = CREDIT, stream = true } = {}) {
    signal?.throwIfAborted();
    headers = checkHeaders(headers);
    if (to !== undefined && (typeof to !== "string" || !to)) throw new TypeError("to must be a spoke's name or NodeId");
    if (this.state !== "open") throw this.error;
    if (this.#socket.bufferedAmount > MAX_SEND_BUFFER) throw retryable("the send buffer is full; retry later");
    const requestId = random(), queue = new Queue(), abort = () => queue.end(signal.reason);
    this.#send("call.requested", { requestId, operationId, input, stream, timeoutMs: timeout, credit, headers, target: to });
    this.#calls.set(requestId, Object.assign(queue, { operationId }));
    const timer = timeout && setTimeout(() => queue.end(failure("TIMEOUT", `no response from ${operationId} within ${timeout} ms`)), timeout + 500);
    signal?.addEventListener("abort", abort);
    const n = Math.ceil(credit / 2);
    let taken = 0;
    try {
      for await (const output of queue.read()) {
        signal?.throwIfAborted();
        if (++taken % n === 0 && !queue.ended) this.#send("call.credit", { requestId, n });
        yield output;
      }
    } finally {
      clearTimeout(timer);
      signal?.removeEventListener("abort", abort);
      if (this.#calls.delete(requestId) && (stream || !taken)) this.#send("call.aborted", { requestId });
    }
  }

  /** Provide an operation that runs `handler(input, {identity, headers, signal})`. A generator function provides a stream. */
  operation(id, handler, about) {
    check(id, TOPIC, "VALIDATION_ERROR");
    const kind = /Generator/.test(handler.constructor.name) ? "subscription" : "mutation";
    this.#operations.set(id, { kind, ...about, id, handler });
    this.#send("hub.register", this.#registration());
  }
  async #runHandler({ requestId, operationId, input, identity, headers = {}, credit = CREDIT }) {
    const answer = Object.assign(new AbortController(), { credit }), { signal } = answer;
    const send = (type, detail) => signal.aborted || this.#send(type, { requestId, ...detail });
    this.#runningHandlers.set(requestId, answer);
    signal.addEventListener("abort", () => answer.wake?.());
    try {
      const { kind, handler } = this.#operations.get(operationId), result = await handler(input, { identity, headers, signal });
      if (kind !== "subscription") return send("call.responded", { output: result });
      for await (const output of result) {
        if (--answer.credit < 0 && !signal.aborted) await new Promise(wake => (answer.wake = wake));
        if (signal.aborted) break;
        send("call.responded", { output });
      }
      send("call.completed");
    } catch (error) {
      if (signal.aborted) return;
      let message = error?.message;
      if (!(error instanceof CallError)) { // its text may hold secrets
        console.warn(`broker.js: the handler of ${operationId} failed:`, error);
        const isTrusted = identity?.scopes?.some(scope => scope === "admin" || scope === "full");
        message = isTrusted ? error : `${operationId} failed; the log of the spoke that offers it has the reason`;
      }
      send("call.error", { code: "EXECUTION_ERROR", message: new TextDecoder().decode(utf8(String(message).slice(0, 999))) });
    } finally { this.#runningHandlers.delete(requestId); }
  }

  /** Subscribe to topics and return an async iterable of their events. Awaiting it waits for a connected hub's answer. */
  subscribe(patterns, { since, carrier } = {}) {
    if (this.state === "closed") throw this.error;
    patterns = [patterns].flat();
    for (const one of patterns.length ? patterns : [""]) check(one, PATTERN, "BAD_PATTERN");
    const [Kind, all] = carrier === "log" ? [LogSubscription, this.#logSubscriptions] : [Subscription, this.#subscriptions];
    const one = new Kind(this.#link, patterns, since);
    all.add(one);
    one._onConnect();
    one.then = (...handlers) => this.#waitForAnswer(one).then(...handlers);
    return one;
  }
  async #waitForAnswer(one) {
    const isOver = () => one._isAnswered || this.state !== "open";
    await this.#link.until(isOver, Date.now() + ANSWER_TIMEOUT);
    delete one.then; // or the promise would await its own result
    if (isOver()) return one;
    one.close();
    throw failure("TIMEOUT", `the hub has not confirmed the subscription to ${one.patterns.slice(0, 5).join(", ")}`);
  }

  /** Publish an event. Resolves when the hub has acknowledged it. */
  async publish(topic, detail, { key, headers } = {}) {
    if (this.state === "closed") throw this.error;
    check(topic, TOPIC, "BAD_TOPIC");
    const boxes = this.#outboxes;
    const box = boxes.get(topic) ?? { epoch: random(), seq: 0, acked: 0, events: [] };
    if (!box.seq && boxes.size >= MAX_OUTBOXES) boxes.delete([...boxes].find(([, one]) => one.acked === one.seq)?.[0]);
    const full = box.seq ? box.seq - box.acked >= MAX_UNACKED : boxes.size >= MAX_OUTBOXES;
    if (full) throw retryable("too many events are waiting for the hub's acknowledgement; retry later");
    const meta = { author: this.nodeId, epoch: box.epoch, seq: box.seq + 1, ts: Date.now(), key, headers: checkHeaders(headers) };
    const text = this.#encode(topic, detail, meta);
    boxes.set(topic, box);
    if (!box.seq) this.#resuming.delete(topic);
    let timer;
    await new Promise((resolve, reject) => {
      timer = setTimeout(() => reject(failure("TIMEOUT", "the hub has not acknowledged the event yet; it is still being sent")), TIMEOUT);
      const event = { box, seq: ++box.seq, order: this.#published++, text, resolve, reject };
      box.events.push(event);
      if (!this.#resuming.has(topic)) this.#unsent.push(event);
      this.#sendEvents();
    }).finally(() => clearTimeout(timer));
  }
  // An event within its topic's credit takes all earlier ones along, so it neither overtakes them nor waits for them.
  #sendEvents() {
    if (this.state !== "open" || [...this.#resuming].some(topic => !this.#waiting.has(topic))) return;
    const unsent = this.#unsent.sort((a, b) => a.order - b.order);
    const count = unsent.findLastIndex(({ box, seq }) => seq <= box.acked + CREDIT) + 1;
    for (const { text } of unsent.splice(0, count)) this.#write(text);
  }
  #onAck({ topic, epoch, seq }) {
    const box = this.#outboxes.get(topic), resumed = this.#resuming.delete(topic);
    if (box?.epoch === epoch) {
      if (resumed) this.#unsent.push(...box.events.filter(one => one.seq > seq));
      while (box.acked < seq) box.events.at(box.acked++ - box.seq).resolve();
      box.events = box.events.slice(box.acked - box.seq - CREDIT); // retain some for a hub that restarts
    }
    this.#sendEvents();
  }
  #rejectOutbox(topic, error) {
    const box = this.#outboxes.get(topic);
    for (const one of box?.events ?? []) one.reject(error);
    this.#outboxes.delete(topic);
    this.#resuming.delete(topic);
    this.#unsent = this.#unsent.filter(one => one.box !== box);
    this.#sendEvents();
  }

  dispatchEvent({ type, detail }) {
    this.publish(type, detail).catch(this.#link.reportError);
    return true;
  }
  addEventListener(type, listener, options) {
    if (type.startsWith("__")) return super.addEventListener(type, listener, options);
    if (!listener || options?.signal?.aborted) return;
    const entry = this.#listeners.get(type) ?? { all: new Map() }, { all } = entry;
    if (!entry.events) this.#listen(type, entry);
    clearTimeout(entry.timer);
    if (all.has(listener)) return;
    const remove = () => this.removeEventListener(type, listener);
    all.set(listener, event => {
      if (options?.once) remove();
      listener.handleEvent ? listener.handleEvent(event) : listener.call(this, event);
    });
    options?.signal?.addEventListener("abort", remove);
    super.addEventListener(type, all.get(listener));
  }
  removeEventListener(type, listener) {
    const entry = this.#listeners.get(type);
    super.removeEventListener(type, entry?.all.get(listener) ?? listener);
    if (!entry?.all.delete(listener) || entry.all.size) return;
    // Unsubscribe in a later task, so that a listener added in this one takes over without a gap.
    entry.timer = setTimeout(() => {
      this.#listeners.delete(type);
      entry.events?.close();
    });
  }
  #listen(type, entry) {
    const events = (entry.events = this.subscribe(type));
    this.#listeners.set(type, entry);
    (async () => {
      for await (const { type: topic, detail, meta, headers } of events) this.#emit(type, detail, { topic, meta, headers });
    })().catch(() => { // reported as __error or __state
      if (this.state !== "closed") entry.events = null; // refused: the next listener subscribes again
    });
  }
  #emit(type, detail, more) {
    super.dispatchEvent(Object.assign(new CustomEvent(type, { detail }), more));
  }

  close(error) {
    if (this.state === "closed") return;
    this.#lifetime.abort();
    for (const one of [...this.#subscriptions, ...this.#logSubscriptions]) one._end(error);
    this.#setState("closed", error ?? failure("CLOSED", "closed by the page"));
    for (const topic of this.#outboxes.keys()) this.#rejectOutbox(topic, this.error);
  }
  #setState(state, error) {
    this.#closeSocket();
    [this.state, this.error] = [state, error];
    for (const queue of this.#calls.values()) queue.end(error);
    for (const answer of this.#runningHandlers.values()) answer.abort();
    this.#emit("__state", state);
  }
  #closeSocket() {
    clearTimeout(this.#retryTimer);
    this.#endMove?.();
    for (const end of this.#formerHubs) end();
    if (this.#socket) hangUp(this.#socket);
    this.#socket = this.#waitingSince = null;
  }
  #onDisconnect(reason, code, error) {
    if (code >= 4016 && code <= 4034) return this.close(failure("REFUSED", reason, { code, nodeId: this.nodeId }));
    if (!this.#maxFrameBytes) return this.#onFirstFailure(reason, code, error);
    this.#setState("connecting", retryable(reason));
    this.#dialLater();
  }
  // Decide whether to go on trying for the first connection. A page cannot read a refused handshake, so it asks the hub.
  async #onFirstFailure(message, code, error) {
    this.#closeSocket();
    const closedByHub = code > 4000 || code === 1001; // it is at a limit, too busy for the login, or stopping
    if (!closedByHub && (this.#endpoint = (this.#endpoint + 1) % this.#route.count)) return this.#dial();
    const answer = closedByHub ? { reason: "limit", message } : await this.#route.explain(), { retry } = this.#options;
    const isTemporary = !answer ? retry
      : answer.reason === "limit" ? retry || Date.now() - this.#startedAt < TIMEOUT
      : !answer.reason && (retry || ++this.#unexplained < UNEXPLAINED_ATTEMPTS);
    if (isTemporary) return this.#dialLater();
    if (!this.#route.host) return this.close(error ?? failure("UNREACHABLE", message));
    const advice = answer?.message ?? "no hub answers there";
    this.close(failure("UNREACHABLE", closedByHub ? message : `${message}: ${advice}`, { reason: answer?.reason ?? null }));
  }
  #dialLater() {
    const delay = Math.random() * Math.min(TIMEOUT, 250 * 2 ** this.#failedAttempts++);
    if (this.state !== "closed") this.#retryTimer = setTimeout(() => this.#dial(), delay);
  }
  #dial() {
    this.#closeSocket();
    this.#waitingSince = Date.now();
    this.#use(this.#route.open(this.#endpoint));
  }
  #use(socket) {
    const onClose = ({ code, reason, error }) => this.#onDisconnect(reason || `no connection to ${this.#route.name}`, code, error);
    this.#socket = this.#attach(socket, (message, text) => { this.#receive(message, text); this.#link.recheck(); }, onClose);
  }
  #attach(socket, onMessage, onclose) {
    const onerror = () => onclose({}); // in Node, no close event follows a refused connection
    return Object.assign(socket, { onmessage: ({ data }) => onMessage(this.#link.parse(data), data), onclose, onerror });
  }
  // Answer hub.leaving as broker/spoke/moving.py does: register at one of `hubs`, and switch when that has answered.
  #move({ hubs = [], needsStore }, attempts = MOVE_ATTEMPTS, timeout = MOVE_TIMEOUT) {
    if (!attempts) return this.#send("hub.leaving", {});
    const socket = this.#route.open(this.#endpoint, hubs);
    const retry = (next = timeout) => { this.#endMove(); this.#move({ hubs, needsStore }, attempts - 1, next); };
    const startTimer = () => setTimeout(() => retry(Math.min(2 * timeout, LOGIN_TIMEOUT)), timeout);
    let timer = startTimer();
    const finish = () => { clearTimeout(timer); this.#endMove = null; };
    this.#endMove = () => { finish(); hangUp(socket); };
    let hubId;
    this.#attach(socket, ({ type, detail }) => {
      if (type === "hub.challenge") {
        hubId = detail.hub;
        if (!hubs.includes(hubId)) return retry();
        clearTimeout(timer);
        timer = startTimer();
        return this.#login(detail, socket, { needsStore, operations: [] }); // no call may use a socket that can still be given up
      }
      if (type !== "hub.register") return;
      finish();
      this.#finishCalls(this.#socket);
      this.#use(socket);
      [this.hubId, this.#waitingSince] = [hubId, null];
      this.#onConnect(detail);
      this.#send("hub.ping", { n: OFFERED_PING });
    }, () => retry());
  }
  // Withdraw the operations at the hub that is being left, and close its socket when the calls on it have ended.
  #finishCalls(socket) {
    const moved = this.#movedCalls, own = () => [...moved.keys()].filter(id => moved.get(id) === socket);
    const ping = n => this.#write(this.#encode("hub.ping", { n }), socket);
    for (const id of [...this.#calls.keys(), ...this.#runningHandlers.keys()]) if (!moved.has(id)) moved.set(id, socket);
    for (const queue of this.#calls.values()) { // this stream never ends, and would hold the hub up
      if (queue.operationId === "hub.watch") queue.end(retryable("the hub is stopping; the page has moved to another"));
    }
    const withdraw = () => {
      this.#write(this.#encode("hub.register", { ...this.#registration(), operations: [] }), socket);
      ping(-1); // after its answer no further call arrives
    };
    const handOver = () => {
      this.#onOffered = null;
      clearTimeout(timer);
      if (this.#formerHubs.has(end)) timer = setTimeout(withdraw, HANDOVER_DELAY);
    };
    this.#onOffered?.();
    this.#onOffered = handOver;
    let timer = setTimeout(handOver, PING_TIMEOUT);
    const awaitCalls = () => {
      if (own().some(id => this.#calls.has(id) || this.#runningHandlers.has(id))) timer = setTimeout(awaitCalls, 50);
      else ping(-2); // its answer shows that the last results have arrived
    };
    const end = () => {
      clearTimeout(timer);
      hangUp(socket);
      this.#formerHubs.delete(end);
      for (const id of own()) {
        this.#calls.get(id)?.end(retryable("the connection to the hub ended"));
        this.#runningHandlers.get(id)?.abort();
        moved.delete(id);
      }
    };
    this.#formerHubs.add(end);
    this.#attach(socket, message => {
      const { type, detail } = message;
      if (type === "call.requested") moved.set(detail.requestId, socket);
      if (type.startsWith("call.")) this.#receive(message);
      else if (type === "hub.pong" && detail.n < 0) (detail.n === -1 ? awaitCalls : end)();
    }, end);
  }
  #tick() {
    const now = Date.now(), isOpen = this.state === "open", silence = now - this.#lastReceivedAt;
    const allowed = !isOpen && this.#route.host ? LOGIN_TIMEOUT : PING_TIMEOUT;
    if (this.#waitingSince && now - this.#waitingSince > allowed && (!isOpen || silence > this.#maxSilence)) {
      if (isOpen) this.#maxSilence = Math.min(2 * this.#maxSilence, MAX_SILENCE);
      return this.#onDisconnect("the hub is not responding");
    }
    if (!isOpen) return;
    if (Math.min(silence, now - this.#pingedAt) > PING_TIMEOUT) { // repeated, so that the hub hears from a page that is downloading
      this.#send("hub.ping", { n: (this.#pingedAt = now) });
      this.#waitingSince ??= now;
    }
    if (this.#waitingSince) return;
    if (now >= this.#syncDeadline) this.#ageGaps();
    this.#sendEvents();
  }
  // The hub answers topic.sync after all that it owes. Gaps do not age until then, or a slow link would turn them into losses.
  #ageGaps() {
    const round = { aged: 0, requests: 0 };
    for (const one of this.#subscriptions) one._tick(round);
    this.#link.recheck();
    if (!round.aged) return;
    this.#syncDeadline = Date.now() + SYNC_TIMEOUT;
    this.#send("topic.sync", {});
  }
  // A hub whose store was put back from an older copy learns that from the stamps in the registration.
  #stamps = new Map();
  #keepStamp({ stamp }) {
    this.#stamps.delete(this.hubId);
    if (this.#stamps.set(this.hubId, stamp).size > MAX_STAMPS) this.#stamps.delete(this.#stamps.keys().next().value);
  }
  #registration() {
    const capabilities = ["topic.begin", "topic.pending", "hub.leaving", "hub.storing", ...(this.#options.observer ? ["observer"] : [])];
    if (this.#options.receipts) capabilities.push("reports/1");
    return { name: this.#options.name, operations: [...this.#operations.values()], capabilities, release: RELEASE, stamps: [...this.#stamps.values()] };
  }
  async #login({ nonce }, socket, fields) {
    const { host } = this.#route, { token, invite } = this.#options;
    const text = utf8(`iroh-broker websocket v1\0${nonce}${host}`);
    const login = host && (token ? { token } : { id: this.nodeId, host, signature: hex(await crypto.subtle.sign("Ed25519", this.#key, text)) });
    this.#write(this.#encode("hub.register", { ...this.#registration(), login, invite, ...fields }), socket);
  }
  #onConnect({ maxFrameBytes }) {
    const hasMoved = this.state === "open";
    this.#syncDeadline = 0;
    [this.state, this.error, this.#maxFrameBytes, this.#failedAttempts] = ["open", null, maxFrameBytes, 0];
    if (this.#operations.size) this.#send("hub.register", this.#registration());
    [this.#unsent, this.#resuming, this.#waiting] = [[], new Set(this.#outboxes.keys()), new Set()];
    for (const one of [...this.#subscriptions, ...this.#logSubscriptions]) one._onConnect();
    this.#link.pause();
    for (const [topic, box] of this.#outboxes) {
      const { epoch, seq, acked, events } = box;
      this.#send("topic.head", { topic, epoch, seq, acked, first: events[0].seq });
    }
    if (!hasMoved) this.#emit("__state", "open");
  }
  #receive(message, text) {
    const { type, detail } = message, id = detail?.requestId, all = this.#subscriptions;
    if (type === "hub.challenge") {
      this.hubId = detail.hub;
      if (this.#route.host) this.#waitingSince = Date.now(); // the hub's time limit for the login starts here
      return this.#login(detail, this.#socket);
    }
    if (type === "hub.welcome") return (this.nodeId = detail.id);
    const now = Date.now();
    if (this.#waitingSince && this.state === "open") this.#maxSilence = Math.min(Math.max(MIN_SILENCE, 2 * (now - this.#lastReceivedAt)), MAX_SILENCE);
    [this.#lastReceivedAt, this.#waitingSince] = [now, null];
    let copies = 0;
    const ownCopy = () => (copies++ ? this.#link.parse(text) : message); // for each subscription that takes the event
    if (message.meta?.seq) return all.forEach(one => one._onEvent(message, ownCopy, text));
    const call = this.#calls.get(id), answer = this.#runningHandlers.get(id);
    const error = () => failure(detail.code, detail.message, detail.details);
    switch (type) {
      case "hub.register": return this.state === "open" || this.#onConnect(detail);
      case "hub.stamp": return this.#keepStamp(detail);
      case "hub.pong": return detail.n === OFFERED_PING && this.#onOffered?.();
      case "hub.leaving": this.#endMove?.(); return this.#move(detail);
      case "call.requested": return this.#runHandler(detail);
      case "call.responded": return call?.push(detail.output);
      case "call.completed": return this.#calls.delete(id) && call.end();
      case "call.error": return this.#calls.delete(id) && call.end(error());
      case "call.aborted": return answer?.abort();
      case "call.credit": return answer && (answer.credit += detail.n) >= 0 && answer.wake?.();
      case "topic.ack": return this.#onAck(detail);
      case "topic.begin": return all.forEach(one => one._onBegin(detail, this.hubId));
      case "topic.pending": return all.forEach(one => one._onPending(detail));
      case "topic.lost": return all.forEach(one => one._onLost(detail));
      case "topic.sync": return (this.#syncDeadline = 0);
      case "topic.log": return this.#logSubscriptions.forEach(one => one._onBatch(detail));
      case "hub.datagram": return all.forEach(one => one._onDatagram(detail, ownCopy));
      case "hub.error": {
        const { about, code, action = "subscribe" } = detail;
        if (action === "publish" && code !== "LIMIT") this.#rejectOutbox(about, error());
        if (action === "publish" && this.#resuming.has(about)) {
          this.#waiting.add(about);
          this.#sendEvents();
        }
        if (action === "subscribe") for (const one of all) if (one.patterns.includes(about)) one._onRefused(error());
        this.#link.reportError(error());
      }
    }
  }
  #encode(type, detail = null, meta) {
    const text = JSON.stringify({ type, detail, meta }), limit = this.#maxFrameBytes;
    if (text.length * 3 > limit && utf8(text).length > limit) throw failure("LIMIT", `the message has more than ${limit} bytes, the hub's limit`);
    if (/[^\\](\\\\)*\\ud[89a-f]/.test(text)) throw failure("VALIDATION_ERROR", "a string contains an unpaired UTF-16 surrogate");
    const lossy = !this.#hasWarned && /null|{}/.test(text) && findLossyValue(detail);
    if (lossy) {
      const problem = `JSON cannot represent ${lossy} (${detail?.operationId ?? type}); convert it first`;
      if (this.#options.strict) throw failure("VALIDATION_ERROR", problem);
      this.#hasWarned = true;
      console.warn(`broker.js: ${problem}. It was sent as null or {}; connect with strict: true to refuse such values.`);
    }
    return text;
  }
  #send(type, detail) {
    if (this.state === "open") this.#write(this.#encode(type, detail), this.#movedCalls.get(detail?.requestId));
  }
  #write(text, socket = this.#socket) {
    if (socket.readyState === socket.OPEN) socket.send(text);
  }
  #sendReport(rows) {
    const count = Math.min(MAX_MESSAGE_ROWS, Math.floor(this.#maxFrameBytes / MAX_ROW_BYTES) || 1);
    while (rows.length) this.#send("topic.report", { clock: Date.now(), sequences: rows.splice(0, count) });
  }
  #sendUnwanted(type, patterns, others) {
    const topics = patterns.filter(pattern => !others.some(one => one.patterns.includes(pattern)));
    if (topics.length) this.#send(type, { topics });
  }
}
