// Connects broker.js to a hub by its ticket, through a relay. Manual: docs/programs/browser-iroh.md.
// This file has the key and the frames. iroh itself runs in iroh-worker.js, which all tabs of an origin share.

import { readHubs, readTicket } from "./iroh-ticket.js";

const WORKER = new URL("iroh-worker.js", import.meta.url);
const WORKER_NAME = "broker-iroh-1"; // change it with the worker's messages: a worker outlives an upgrade of the files
const LOAD_TIMEOUT = 120e3; // milliseconds for downloading the module, which takes 70 s at 100 kbit/s
const MAX_FRAME_BYTES = 64 << 20; // far above a hub's default limit of 1 MiB

const failure = (code, message, details) => Object.assign(new Error(message), { code, details });
const random = length => crypto.getRandomValues(new Uint8Array(length));

/** Load the module and the key for a ticket. Returns the invite to present, and `dial(hubIds)`, which opens a Socket. */
export async function open(text, options) {
  const ticket = readTicket(text), invite = options.invite ?? ticket.invite, key = await chooseKey(options);
  const request = await startWorker(options.signal), directory = new Directory(ticket.hubs);
  const dial = wanted => new Socket(request, directory, { key, invite, vouchers: directory.ids(), hubs: directory.toDial(wanted) });
  return { invite, dial };
}

// iroh needs the bytes of its key, so it cannot use the one that broker.js hides from scripts.
async function chooseKey({ token, keyPair }) {
  if (token) {
    if (!/^\s*tok_[0-9a-f]{64}\s*$/.test(token)) throw failure("NO_KEY", 'a token must be tok_ and 64 hex digits, as "broker key token" prints it');
    return token.trim();
  }
  try {
    return keyPair ? new Uint8Array(await crypto.subtle.exportKey("pkcs8", keyPair.privateKey)).slice(16, 48) : await storedKey();
  } catch (error) {
    throw failure("NO_KEY", keyPair ? "with a ticket, keyPair must be an extractable Ed25519 key pair" : "cannot store a key without IndexedDB; pass a token instead", error);
  }
}
async function storedKey() {
  const result = request => new Promise((resolve, reject) => {
    request.onsuccess = () => resolve(request.result);
    request.onerror = () => reject(request.error);
  });
  const opening = indexedDB.open("broker-iroh");
  opening.onupgradeneeded = () => opening.result.createObjectStore("keys").add(random(32), 0);
  const database = await result(opening);
  return result(database.transaction("keys").objectStore("keys").get(0)).finally(() => database.close());
}

// Return a function that sends the worker a request, and returns the port on which that is answered.
// Where there can be no shared worker, its code runs in the page.
async function startWorker(signal) {
  const missing = (file, why) => failure("NO_MODULE", `a ticket needs ${file}, which could not be loaded (${why}); serve all files of "make wasm" in one folder`);
  let post, timer, answers, abort;
  const request = message => {
    const { port1, port2 } = new MessageChannel();
    post(message, [port2]);
    return port1;
  };
  await new Promise((resolve, reject) => {
    timer = setTimeout(() => reject(missing("the WebAssembly module", `no answer within ${LOAD_TIMEOUT / 1e3} s`)), LOAD_TIMEOUT);
    signal?.throwIfAborted();
    signal?.addEventListener("abort", abort = () => reject(signal.reason));
    const load = () => {
      answers = request({ load: true });
      answers.onmessage = ({ data }) => (data.file ? reject(missing(data.file, data.why)) : resolve());
    };
    const runInPage = () => import(/* webpackIgnore: true */ /* @vite-ignore */ WORKER.href).then(({ serve }) => {
      post = (data, ports) => serve({ data, ports });
      load();
    }, error => reject(missing(WORKER, error.message)));
    if (!globalThis.SharedWorker || WORKER.origin !== globalThis.origin) return runInPage();
    // extendedLifetime lets the worker tell the hub that the last tab has closed, and survive a reload.
    const worker = new SharedWorker(WORKER, { type: "module", name: WORKER_NAME, extendedLifetime: true });
    worker.onerror = runInPage;
    post = (data, ports) => worker.port.postMessage(data, ports);
    load();
  }).finally(() => {
    clearTimeout(timer);
    answers?.close();
    signal?.removeEventListener("abort", abort);
  });
  return request;
}

// The hubs of the ticket, and what the hubs have since announced about themselves and each other.
class Directory {
  #ticket; #announced = []; #latest;
  constructor(hubs) { this.#ticket = hubs; }
  #all() {
    const all = [this.#latest ?? [], this.#announced, this.#ticket].flat();
    return all.filter((hub, n) => all.findIndex(one => one.id === hub.id) === n);
  }
  /** The hubs that may vouch at a relay, starting with the one that issued the invite. */
  ids() { return [...new Set([this.#ticket[0], ...this.#all()].map(hub => hub.id))]; }
  /** The hubs in the order in which to dial them. The ticket's relays stay, since a hub may know one by another name. */
  toDial(wanted) {
    const ticketRelays = id => this.#ticket.find(hub => hub.id === id)?.relays ?? [];
    const all = this.#all().map(({ id, relays }) => ({ id, relays: [...new Set([...ticketRelays(id), ...relays])] }));
    return all.filter(hub => hub.relays.length && (!wanted || wanted.includes(hub.id)));
  }
  onMessage(id, { type, detail }) {
    try {
      if (type === "hub.register") [this.#latest] = readHubs([{ id, relays: detail.relays }]);
      else this.#announced = readHubs(detail.hubs);
    } catch { /* the addresses that are known still work */ }
  }
}

// One connection, with the members of a WebSocket that broker.js uses. Like a hub's WebSocket, it starts with
// hub.welcome and hub.challenge, wraps datagrams in hub.datagram, and reports the close code n as 4000 + n.
class Socket {
  OPEN = 1; readyState = 0; bufferedAmount = 0;
  #port; #directory; #hubId; #unlock;
  #unsent = []; #writing = 0; // frames that wait, and the bytes that the worker has yet to confirm
  #header = new Uint8Array(4); #target = this.#header; #filled = 0; // the part of a frame that is being received
  constructor(request, directory, dial) {
    this.#directory = directory;
    const start = lock => {
      if (this.readyState) return;
      this.#port = request({ ...dial, lock, secure: globalThis.location?.protocol === "https:" });
      this.#port.onmessage = ({ data }) => this.#receive(data);
      return new Promise(unlock => (this.#unlock = unlock));
    };
    // The browser releases the lock if this tab crashes, and the worker then closes the connection.
    const lock = `broker-iroh ${random(8)}`, locks = globalThis.navigator?.locks;
    if (locks) locks.request(lock, () => start(lock)).catch(() => start());
    else start();
  }
  send(text) {
    const body = new TextEncoder().encode(text), header = new Uint8Array(4);
    new DataView(header.buffer).setUint32(0, body.length);
    this.bufferedAmount += header.length + body.length;
    if (this.#unsent.push(header, body) === 2) queueMicrotask(() => this.#writing || this.#flush());
  }
  close() {
    if (this.readyState > this.OPEN) return;
    this.#flush();
    this.#port?.postMessage({ close: true });
    this.#port?.close();
    this.#unlock?.();
    this.readyState = 3;
  }
  #flush() {
    if (!this.#unsent.length || this.readyState !== this.OPEN) return;
    const bytes = new Uint8Array(this.bufferedAmount - this.#writing);
    this.#unsent.splice(0).reduce((at, part) => (bytes.set(part, at), at + part.length), 0);
    this.#writing += bytes.length;
    this.#port.postMessage({ bytes }, [bytes.buffer]);
  }
  #receive({ nodeId, opened, written, bytes, datagram, closed }) {
    if (this.readyState > this.OPEN) return;
    if (nodeId) this.#deliver(JSON.stringify({ type: "hub.welcome", detail: { id: nodeId } }));
    else if (opened) {
      [this.readyState, this.#hubId] = [this.OPEN, opened.hub];
      this.#deliver(JSON.stringify({ type: "hub.challenge", detail: { hub: opened.hub } }));
    } else if (written) {
      this.bufferedAmount -= written;
      this.#writing -= written;
      this.#flush();
    } else if (bytes) {
      this.#port.postMessage({ taken: "bytes" });
      this.#split(bytes);
    } else if (datagram) {
      this.#port.postMessage({ taken: "datagram" });
      this.#deliver(`{"type":"hub.datagram","detail":${new TextDecoder().decode(datagram)}}`);
    } else this.#end(closed);
  }
  #split(bytes) {
    for (let at = 0; at < bytes.length && this.readyState === this.OPEN;) {
      const target = this.#target, part = bytes.subarray(at, at + target.length - this.#filled);
      target.set(part, this.#filled);
      at += part.length;
      if ((this.#filled += part.length) < target.length) return;
      [this.#target, this.#filled] = [this.#header, 0];
      if (target !== this.#header) this.#onFrame(new TextDecoder().decode(target));
      else {
        const length = new DataView(target.buffer).getUint32(0);
        if (length < 2 || length > MAX_FRAME_BYTES) return this.#end({ reason: `the hub sent a frame of ${length} bytes; it must have 2 to ${MAX_FRAME_BYTES}` });
        this.#target = new Uint8Array(length);
      }
    }
  }
  #onFrame(text) {
    if (/^\{"type":"hub\.(register|realm)"/.test(text)) this.#directory.onMessage(this.#hubId, JSON.parse(text));
    this.#deliver(text);
  }
  #deliver(data) {
    try {
      this.onmessage?.({ data });
    } catch (error) { // as with a WebSocket, the error is reported and the next messages still arrive
      setTimeout(() => { throw error; });
    }
  }
  #end({ code = 1006, reason, cause = "hub" }) {
    this.close();
    this.onclose?.({ code, reason, error: failure("UNREACHABLE", reason, { reason: cause }) });
  }
}
