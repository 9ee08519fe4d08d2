// A page as a spoke of a hub. Manual: docs/browser.md. Wire: docs/protocol.md.

const CREDIT = 256; // items of a stream, or events of a topic, under way
const UNREAD = 1024; // events at which a subscription pauses
const HELD = 16384; // events that it holds; others must come again
const SEQUENCES = 65536;
const KEPT = 1024; // lost ranges, topics published to, events of each
const BUFFERED = 8 << 20;
const ASKS = [1, 2, 4, 8, 16, 30], GIVE_UP = 32; // seconds of a hole
const SILENCE = 10e3, TIMEOUT = 30e3;
const TOPIC = /^(?!call\.|hub\.|topic\.|__)[\w-]+(\.[\w-]+)*$/;
const PATTERN = /^(([\w-]+|\*)\.)*([\w-]+|\*|>)$/;

const utf8 = text => new TextEncoder().encode(text);
const hex = bytes => Array.from(new Uint8Array(bytes), b => b.toString(16).padStart(2, "0")).join("");
const random = () => hex(crypto.getRandomValues(new Uint8Array(8)));
const failure = (code, message, details) => Object.assign(new Error(message), { code, details });
const retryable = message => failure("EXECUTION_ERROR", message, { retryable: true });
function check(name, form, code) {
  if (typeof name !== "string" || name.length > 255 || !form.test(name)) throw failure(code, `not a valid name: ${name}`);
}

/** @param {{name?: string, invite?: string, token?: string, parse?: (text: string) => any}} options @returns {Promise<Hub>} */
export async function connect(url = new URL("ws", import.meta.url), options = {}) {
  url = new URL(new URL(url, import.meta.url).href.replace(/^http/, "ws"));
  const hub = new Hub(url, options, options.token ? null : await identity());
  await new Promise(done => hub.addEventListener("__state", done, { once: true }));
  if (hub.error) throw hub.error;
  return hub;
}

// One key for all tabs of an origin. No script can read its secret.
async function identity() {
  const result = request => new Promise((resolve, reject) => {
    request.onsuccess = () => resolve(request.result);
    request.onerror = () => reject(request.error);
  });
  try {
    const fresh = await crypto.subtle.generateKey("Ed25519", false, ["sign"]), db = indexedDB.open("broker");
    db.onupgradeneeded = () => db.result.createObjectStore("keys").add(fresh, 0);
    const keys = await result((await result(db)).transaction("keys").objectStore("keys").get(0));
    db.result.close();
    return { key: keys.privateKey, id: hex(await crypto.subtle.exportKey("raw", keys.publicKey)) };
  } catch (error) {
    throw failure("NO_KEY", "a key needs https or localhost, Ed25519 and IndexedDB; give a token", error);
  }
}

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
function joined(ranges, [a, b]) {
  for (const [x, y] of ranges) if (x <= b + 1 && y >= a - 1) [a, b] = [Math.min(x, a), Math.max(y, b)];
  return [...without(ranges, a, b), [a, b]].sort((x, y) => x[0] - y[0]);
}

// One topic, author and epoch. Each number from start to top is delivered, held, in a hole or lost.
class Sequence {
  holes = []; lost = []; held = [];
  came = Infinity; past = 0; waited = 0;
  constructor(of, start, assumed) {
    Object.assign(this, { of, start, assumed, top: start - 1 });
  }
  get next() { return this.holes[0]?.[0] ?? this.top + 1; }
  reach(seq) {
    if (seq > this.top) [this.holes, this.top] = [joined(this.holes, [this.top + 1, seq]), seq];
  }
  fill(a, b) {
    this.reach(b);
    const filled = within(this.holes, a, b);
    this.holes = without(this.holes, a, b);
    return filled;
  }
  begins(first) {
    first = Math.min(first, this.came);
    if (this.next === this.start && first > this.start) this.fill(1, (this.start = first) - 1);
    this.assumed = false;
  }
}

// The rules of broker/protocol/topics/sequence.py, for one stream.
class Subscription {
  why = ""; lost = 0; repaired = 0; datagramsDropped = 0;
  #queue = new Queue(); #sequences = new Map(); #open = new Set(); #questions = new Set();
  #held = 0; #link; #since; #marks; #match; #unsure; #forgot; #last;
  constructor(link, patterns, since) {
    for (const one of patterns.length ? patterns : [""]) check(one, PATTERN, "BAD_PATTERN");
    if (since != null && !["start", "last"].includes(since) && !(Number.isSafeInteger(since) && since >= 0)) {
      throw failure("VALIDATION_ERROR", 'since is "start", "last" or a seq');
    }
    const regex = one => one.replaceAll(".", "\\.").replaceAll("*", "[^.]+").replace(">", ".+");
    this.#match = new RegExp(`^(${patterns.map(regex).join("|")})$`);
    [this.#link, this.patterns, this.#since] = [link, patterns, since];
  }
  get verdict() {
    if (this.#last) return this.#last;
    if (this.lost) {
      const ranges = [...this.#sequences.values()].flatMap(one => one.lost), more = this.lost - size(ranges);
      return `lost(${ranges.map(([a, b]) => `[${a}, ${b}]`).concat(more ? `${more} more` : []).join(", ")})`;
    }
    if (!this.#link.live() || this.#questions.size || this.paused || this.#open.size) return "pending";
    if (this.why || this.#unsure || this.#forgot) return "unknown";
    return this.repaired ? `repaired(${this.repaired})` : "complete";
  }
  async *[Symbol.asyncIterator]() {
    try {
      for await (const event of this.#queue.read()) {
        if (this.paused && !this.#last && this.#queue.items.length <= UNREAD / 2) {
          this.paused = false;
          this.#ask("topic.resume");
        }
        yield event;
      }
    } finally { this.close(); }
  }
  close(error) {
    this.#last ??= error && !this.lost ? "pending" : this.verdict;
    this.#queue.end(error);
    this.#link.leave(this);
  }
  #ask(type, detail) {
    const tag = random();
    this.#questions.add(tag);
    this.#link.send(type, { topics: this.patterns, tag, ...detail });
  }
  _up() {
    this.#questions.clear();
    for (const one of this.#open) one.waited = 0;
    const again = !!this.#marks;
    this.#ask("__subscribe", { policy: "drop_oldest", again, since: again ? { "": this.#marks } : this.#since });
  }
  // Changes a sequence, and delivers what can go then.
  #change({ topic, author, epoch }, heard, change, start = 1) {
    if (!this.#match.test(topic)) return;
    const key = `${topic} ${author} ${epoch}`, all = this.#sequences, known = all.get(key);
    const one = known ?? new Sequence({ topic, author, epoch }, this.#forgot ? heard : start, !!this.#marks);
    if (all.set(key, one).size > SEQUENCES) this.#forgot = all.delete(all.keys().next().value);
    change(one, known);
    this.#deliver(one);
  }
  #deliver(one) {
    for (; one.held[0]?.meta.seq < one.next; this.#held--) this.#queue.push(one.held.shift());
    if (one.holes.length) this.#open.add(one);
    else { this.#open.delete(one); one.waited = 0; }
    if (this.paused || this.#queue.items.length < UNREAD) return;
    this.paused = true;
    this.#link.pause();
  }
  _event(event) {
    const { seq } = event.meta;
    if (this.#marks) this.#change({ ...event.meta, topic: event.type }, seq, one => {
      const missed = seq <= one.top && seq > one.past;
      if (seq <= one.top && !within(one.holes, seq, seq).length) return;
      if (seq <= one.top) one.waited = Math.min(one.waited, 0);
      one.came = Math.min(one.came, seq);
      if (this.#queue.items.length + (seq > one.next ? this.#held : 0) >= HELD) return one.reach(seq);
      one.fill(seq, seq);
      one.held.splice(one.held.findLastIndex(held => held.meta.seq < seq) + 1, 0, event);
      this.#held++;
      this.repaired += missed;
    });
  }
  _datagram(event) {
    if (!this.#match.test(event.type)) return;
    if (this.#queue.items.length < UNREAD) this.#queue.push(event);
    else this.datagramsDropped++;
  }
  _lost(what) {
    if (this.#marks) this.#change(what, what.from, one => this.#lose(one, what.from, what.to));
  }
  _pending({ topic, author, epoch }) { // the publisher is still sending: the time to give up starts again
    const one = this.#sequences.get(`${topic} ${author} ${epoch}`);
    if (one) one.waited = Math.min(one.waited, 1);
  }
  #lose(one, a, b) {
    const gone = one.fill(a, b);
    one.lost = gone.reduce(joined, one.lost).slice(-KEPT);
    this.lost += size(gone);
    if (gone.length) this.#link.tell(failure("LOST", `${size(gone)} events of ${one.of.topic} are lost`));
  }
  _begin({ at, tag, mark, gap, asked, more }, hub) {
    const answer = this.#questions.has(tag), placed = !!this.#marks;
    if (gap && (answer || !tag)) this.why ||= gap === "life" ? "the hub was killed or replaced"
      : ["no_gossip", "no_swarm", "not_copied"].includes(gap) ? "events at another hub do not reach this one" : "the hub forgot some events";
    if (!answer && (!placed || (tag && at))) return;
    // After a gap, a sequence may have begun earlier than this hub knows.
    const missed = placed && (!!this.why || (!answer && this.#questions.size > 0));
    for (const [topic, author, epoch, first, newest] of at ?? []) {
      this.#change({ topic, author, epoch }, newest + 1, (one, known) => {
        if (!known) {
          one.assumed = missed && first > 1;
          if (!answer || !placed) one.past = newest;
        } else if (one.assumed && (asked || !missed)) {
          one.begins(first);
          this.#unsure ||= missed && one.start > 1;
        }
        if (answer && gap !== "life" && !one.holes.length) one.waited = -Infinity; // it comes unasked
        one.reach(newest);
      }, missed ? 1 : first);
    }
    if (more || !mark || !(this.#questions.delete(tag) || !(at || this.#questions.size))) return;
    const [life, number] = (this.#marks ??= {})[hub] ?? [];
    if (life !== mark[0] || number < mark[1]) this.#marks[hub] = mark;
    if (!at) for (const one of this.#open) one.waited = Math.max(one.waited, 0);
  }
  // Counts ticks, not time: sleep gives nothing up.
  _tick() {
    for (const one of this.paused ? [] : this.#open) {
      if (++one.waited === 1) [one.asked, one.past] = [one.top, 0];
      const holes = within(one.holes, 1, one.asked);
      if (ASKS.includes(one.waited)) {
        for (const [from, to] of holes) this.#link.send("topic.repair", { ...one.of, from, to });
      } else if (one.waited >= GIVE_UP) {
        if (one.assumed && holes[0]?.[0] === one.start) { one.begins(holes[0][1] + 1); this.#unsure = true; }
        this.#lose(one, 1, one.asked);
        one.waited = 0;
        this.#deliver(one);
      }
    }
  }
}

class Hub extends EventTarget {
  /** @type {"connecting" | "open" | "closed"} */
  state = "connecting";
  #calls = new Map(); #answers = new Map(); #operations = new Map(); #outboxes = new Map(); #listeners = new Map();
  #subscriptions = new Set(); #life = new AbortController();
  #tries = 0; #url; #options; #key; #socket; #heard; #asked; #retry; #limit;
  #link = {
    live: () => this.state === "open" && Date.now() - this.#heard < TIMEOUT,
    send: (type, detail) => this.#send(type, detail),
    tell: error => this.#emit("__error", error),
    pause: () => {
      const all = [...this.#subscriptions];
      this.#sendUnwanted("topic.pause", all.flatMap(one => one.patterns), all.filter(one => !one.paused));
    },
    leave: one => {
      if (this.#subscriptions.delete(one)) this.#sendUnwanted("__unsubscribe", one.patterns, [...this.#subscriptions]);
      this.#link.pause();
    },
  };
  constructor(url, options, identity) {
    super();
    [this.#url, this.#options, this.#key, this.nodeId] = [url, options, identity?.key, identity?.id];
    const { signal } = this.#life, ticker = setInterval(() => this.#tick(), 1000);
    const on = (type, action) => globalThis.addEventListener?.(type, action, { signal });
    const wake = () => this.#limit && this.state !== "open" && !document.hidden && this.#dial();
    signal.onabort = () => clearInterval(ticker);
    on("visibilitychange", wake);
    on("pageshow", wake);
    on("pagehide", () => this.#down("the page was left"));
    this.#dial();
  }

  /** @param {{timeout?: number, signal?: AbortSignal}} [options] */
  async call(id, input, options) {
    for await (const output of this.stream(id, input, { timeout: TIMEOUT, ...options, stream: false })) return output;
  }
  async *stream(operationId, input, { timeout, signal, credit = CREDIT, stream = true } = {}) {
    signal?.throwIfAborted();
    if (this.state !== "open") throw this.error;
    if (this.#socket.bufferedAmount > BUFFERED) throw retryable("too much waits to be sent");
    const requestId = random(), queue = new Queue(), abort = () => queue.end(signal.reason);
    this.#send("call.requested", { requestId, operationId, input, stream, timeoutMs: timeout, credit });
    this.#calls.set(requestId, queue);
    const timer = timeout && setTimeout(() => queue.end(failure("TIMEOUT", "no answer in time")), timeout + 500);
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

  /** Offers `handler(input, {identity, signal})`. A generator is a stream. */
  operation(id, handler, about) {
    check(id, TOPIC, "VALIDATION_ERROR");
    const kind = /Generator/.test(handler.constructor.name) ? "subscription" : "mutation";
    this.#operations.set(id, { kind, ...about, id, handler });
    this.#send("hub.register", this.#registration());
  }
  async #answer({ requestId, operationId, input, identity, credit = CREDIT }) {
    const answer = Object.assign(new AbortController(), { credit }), { signal } = answer;
    const say = (type, detail) => signal.aborted || this.#send(type, { requestId, ...detail });
    this.#answers.set(requestId, answer);
    signal.addEventListener("abort", () => answer.wake?.());
    try {
      const { kind, handler } = this.#operations.get(operationId), result = await handler(input, { identity, signal });
      if (kind !== "subscription") return say("call.responded", { output: result });
      for await (const output of result) {
        if (--answer.credit < 0 && !signal.aborted) await new Promise(wake => (answer.wake = wake));
        if (signal.aborted) break;
        say("call.responded", { output });
      }
      say("call.completed");
    } catch (error) {
      say("call.error", { code: "EXECUTION_ERROR", message: String(error).slice(0, 999).toWellFormed() });
    } finally { this.#answers.delete(requestId); }
  }

  /** @param {string | string[]} patterns @param {{since?: "start" | "last" | number}} options */
  subscribe(patterns, { since } = {}) {
    if (this.state === "closed") throw this.error;
    const one = new Subscription(this.#link, [patterns].flat(), since);
    this.#subscriptions.add(one);
    one._up();
    return one;
  }

  /** Resolves when the hub has the event. */
  async publish(topic, detail, { key } = {}) {
    if (this.state === "closed") throw this.error;
    check(topic, TOPIC, "BAD_TOPIC");
    const boxes = this.#outboxes;
    const box = boxes.get(topic) ?? { epoch: random(), seq: 0, acked: 0, sent: 0, kept: [] };
    if (!box.seq && boxes.size >= KEPT) boxes.delete([...boxes].find(([, one]) => one.acked === one.seq)?.[0]);
    if ((box.seq ? box.seq - box.acked : boxes.size) >= KEPT) throw retryable("too many events wait for the hub");
    const meta = { author: this.nodeId, epoch: box.epoch, seq: box.seq + 1, ts: Date.now(), key };
    const text = this.#encode(topic, detail, meta);
    boxes.set(topic, box);
    let timer;
    await new Promise((resolve, reject) => {
      timer = setTimeout(() => reject(failure("TIMEOUT", "not acknowledged yet; it is still being sent")), TIMEOUT);
      box.kept.push({ seq: ++box.seq, text, resolve, reject });
      this.#pump(box);
    }).finally(() => clearTimeout(timer));
  }
  #pump(box) {
    while (this.state === "open" && box.sent < Math.min(box.seq, box.acked + CREDIT)) {
      this.#write(box.kept.at(box.sent++ - box.seq).text);
    }
  }
  #acked({ topic, epoch, seq }) {
    const box = this.#outboxes.get(topic);
    if (box?.epoch !== epoch) return;
    box.sent ??= Math.max(seq, box.seq - box.kept.length);
    while (box.acked < seq) box.kept.at(box.acked++ - box.seq).resolve();
    box.kept = box.kept.slice(Math.min(box.sent, box.acked) - box.seq - CREDIT); // to refill a restarted hub
    this.#pump(box);
  }
  #refuse(topic, error) {
    for (const one of this.#outboxes.get(topic)?.kept ?? []) one.reject(error);
    this.#outboxes.delete(topic);
  }

  dispatchEvent({ type, detail }) {
    this.publish(type, detail).catch(this.#link.tell);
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
      for await (const { type: topic, detail, meta } of events) this.#emit(type, detail, { topic, meta });
    })().catch(() => { // reported as __error or __state
      if (this.state !== "closed") entry.events = null; // refused: the next listener subscribes again
    });
  }
  #emit(type, detail, more) {
    super.dispatchEvent(Object.assign(new CustomEvent(type, { detail }), more));
  }

  close(error) {
    if (this.state === "closed") return;
    this.#life.abort();
    for (const one of this.#subscriptions) one.close(error);
    this.#become("closed", error ?? failure("CLOSED", "closed by the page"));
    for (const topic of this.#outboxes.keys()) this.#refuse(topic, this.error);
  }
  #become(state, error) {
    this.#hangUp();
    [this.state, this.error] = [state, error];
    for (const queue of this.#calls.values()) queue.end(error);
    for (const answer of this.#answers.values()) answer.abort();
    this.#emit("__state", state);
  }
  #hangUp() {
    clearTimeout(this.#retry);
    if (this.#socket) Object.assign(this.#socket, { onmessage: null, onclose: null }).close(1000);
    this.#socket = this.#asked = null;
  }
  #down(reason, code) {
    if (code >= 4016 && code <= 4034) return this.close(failure("REFUSED", reason, { code, nodeId: this.nodeId }));
    if (!this.#limit) return this.close(failure("UNREACHABLE", `${reason}; is this page in its web.origins?`));
    this.#become("connecting", retryable(reason));
    const delay = Math.random() * Math.min(TIMEOUT, 250 * 2 ** this.#tries++);
    if (this.state !== "closed") this.#retry = setTimeout(() => this.#dial(), delay);
  }
  #dial() {
    this.#hangUp();
    this.#asked = Date.now();
    this.#socket = Object.assign(new WebSocket(this.#url, "alkhub.1"), {
      onmessage: ({ data }) => this.#receive((this.#options.parse ?? JSON.parse)(data)),
      onclose: ({ code, reason }) => this.#down(reason || `no connection to ${this.#url}`, code),
    });
  }
  #tick() {
    const now = Date.now();
    if (this.#asked && now - this.#asked > SILENCE) this.#down("the hub does not answer");
    if (this.state !== "open" || this.#asked) return;
    if (now - this.#heard > SILENCE) this.#send("hub.ping", { n: (this.#asked = now) });
    for (const one of this.#subscriptions) one._tick();
  }
  #registration() {
    const capabilities = ["topic.begin", "topic.pending"];
    return { name: this.#options.name, operations: [...this.#operations.values()], capabilities };
  }
  async #login({ nonce, hub }) {
    const socket = this.#socket, { host } = this.#url, { token, invite } = this.#options;
    const text = utf8(`iroh-broker websocket v1\0${nonce}${host}`);
    const signature = token || hex(await crypto.subtle.sign("Ed25519", this.#key, text));
    const login = token ? { token } : { id: this.nodeId, host, signature };
    this.hubId = hub;
    this.#write(this.#encode("hub.register", { ...this.#registration(), login, invite }), socket);
  }
  #up({ maxFrameBytes }) {
    [this.state, this.error, this.#limit, this.#tries] = ["open", null, maxFrameBytes, 0];
    if (this.#operations.size) this.#send("hub.register", this.#registration());
    for (const one of this.#subscriptions) one._up();
    this.#link.pause();
    for (const [topic, box] of this.#outboxes) {
      const { epoch, seq, acked, kept } = box;
      box.sent = undefined; // until the hub says what it has
      this.#send("topic.head", { topic, epoch, seq, acked, first: kept[0].seq });
    }
    this.#emit("__state", "open");
  }
  #receive(message) {
    const { type, detail } = message, id = detail?.requestId, all = this.#subscriptions;
    if (type === "hub.challenge") return this.#login(detail);
    if (type === "hub.welcome") return (this.nodeId = detail.id);
    [this.#heard, this.#asked] = [Date.now(), null];
    if (message.meta?.seq) return all.forEach(one => one._event(message));
    const call = this.#calls.get(id), answer = this.#answers.get(id);
    const error = () => failure(detail.code, detail.message, detail.details);
    switch (type) {
      case "hub.register": return this.state === "open" || this.#up(detail);
      case "call.requested": return this.#answer(detail);
      case "call.responded": return call?.push(detail.output);
      case "call.completed": return this.#calls.delete(id) && call.end();
      case "call.error": return this.#calls.delete(id) && call.end(error());
      case "call.aborted": return answer?.abort();
      case "call.credit": return answer && (answer.credit += detail.n) >= 0 && answer.wake?.();
      case "topic.ack": return this.#acked(detail);
      case "topic.begin": return all.forEach(one => one._begin(detail, this.hubId));
      case "topic.pending": return all.forEach(one => one._pending(detail));
      case "topic.lost": return all.forEach(one => one._lost(detail));
      case "hub.datagram": return all.forEach(one => one._datagram(detail));
      case "hub.error": {
        const { about, code, action = "subscribe" } = detail;
        if (action === "publish" && code !== "LIMIT") this.#refuse(about, error());
        if (action === "subscribe") for (const one of all) if (one.patterns.includes(about)) one.close(error());
        this.#link.tell(error());
      }
    }
  }
  #encode(type, detail = null, meta) {
    const text = JSON.stringify({ type, detail, meta }), limit = this.#limit;
    if (text.length * 3 > limit && utf8(text).length > limit) throw failure("LIMIT", `more than ${limit} bytes`);
    if (/[^\\](\\\\)*\\ud[89a-f]/.test(text)) throw failure("VALIDATION_ERROR", "a string has half a character");
    return text;
  }
  #send(type, detail) {
    if (this.state === "open") this.#write(this.#encode(type, detail));
  }
  #write(text, socket = this.#socket) {
    if (socket.readyState === socket.OPEN) socket.send(text);
  }
  #sendUnwanted(type, patterns, others) {
    const topics = patterns.filter(pattern => !others.some(one => one.patterns.includes(pattern)));
    if (topics.length) this.#send(type, { topics });
  }
}
