// Type declarations of broker.js. Manual: docs/programs/browser.md.

/**
 * Connect to a hub. Once connected, the client reconnects by itself until `close()`, a kick or a ban.
 * @param target The hub's URL, its WebSocket endpoint, an invite link or a ticket; by default the hub that served broker.js.
 * @throws {BrokerError} `REFUSED`, `UNREACHABLE`, `NO_KEY`, `VALIDATION_ERROR`, `BAD_TICKET` or `NO_MODULE`.
 */
export function connect(target?: string | URL, options?: ConnectOptions): Promise<Hub>;

export interface ConnectOptions {
  /** The spoke's name in the hub's listings. */
  name?: string;
  /** The secret of an invite. */
  invite?: string;
  /** A token to log in with, in place of a key. */
  token?: string;
  /** An Ed25519 key pair to log in with, in place of the one that the origin's pages share. */
  keyPair?: CryptoKeyPair;
  /** Report which events have arrived, so that this client counts in receipts and coverage. Not with `observer`. */
  receipts?: boolean;
  /** Leave this client out of receipts, so that publishers do not wait for a page that only watches. */
  observer?: boolean;
  /** Go on trying while no hub answers, instead of rejecting. */
  retry?: boolean;
  /** Gives up the first connection. It has no effect on a client that has connected. */
  signal?: AbortSignal;
  /** Refuse to send values that JSON turns into null or {}, such as NaN or a Blob, instead of warning. */
  strict?: boolean;
  /** Replaces `JSON.parse` for incoming messages. */
  parse?: (text: string) => any;
  /** The URL of iroh.js, which a ticket needs; by default beside broker.js. */
  iroh?: string | URL;
}

export interface BrokerError extends Error {
  /** For example `TIMEOUT`, `ACCESS_DENIED`, `OPERATION_NOT_FOUND` or `LOST`. */
  code: string;
  details?: any;
}

export type HeadersOption = Record<string, string> | Map<string, string> | Headers;
export type State = "connecting" | "open" | "closed";
export type Verdict = "complete" | "pending" | "unknown" | `repaired(${string})` | `lost(${string})`;

export interface Meta {
  /** The publisher's NodeId. */
  author: string;
  epoch: string;
  /** The event's number among those of its publisher, topic and epoch. To resume, use `positions()` instead. */
  seq: number;
  /** The publisher's time, in milliseconds since 1970. */
  ts?: number;
  key?: string;
  [field: string]: unknown;
}

export interface HubEvent<Detail = any> {
  /** The topic. */
  type: string;
  detail: Detail;
  /** A datagram has no `epoch` or `seq`. */
  meta: Meta;
  headers: Record<string, string>;
}

/** What a listener receives. `type` is the pattern that it was added with. */
export interface TopicEvent<Detail = any> extends CustomEvent<Detail> {
  topic: string;
  meta: Meta;
  headers: Record<string, string>;
}

export interface Subscription<Detail = any> extends AsyncIterable<HubEvent<Detail>> {
  readonly patterns: readonly string[];
  /** Whether events were missed. */
  readonly verdict: Verdict;
  /** The reason for the verdict `unknown`. */
  readonly why: string;
  readonly lost: number;
  readonly repaired: number;
  readonly datagramsDropped: number;
  /**
   * Ask the hub which events exist now, wait until each has arrived or is known to be lost, and return the verdict.
   * After `timeout` milliseconds (5,000 by default) it returns anyway, usually `pending`.
   */
  settle(options?: { timeout?: number }): Promise<Verdict>;
  /** Unsubscribe, discard the unread events and end the loop. */
  close(): void;
}

/** A new subscription. Awaiting it waits until a connected hub has it, so that no later event is missed. */
export type Starting<S> = S & PromiseLike<S>;

/** A position in the hub's log. Store it as JSON and do not change it. */
export interface Positions {
  log: string;
}

export interface LogSubscription<Detail = any> extends Subscription<Detail> {
  /** Return the position after the last event that the loop has been given. */
  positions(): Positions;
}

export interface CallOptions {
  /** In milliseconds. The default is 30,000 for a call, and none for a stream. */
  timeout?: number;
  signal?: AbortSignal;
  headers?: HeadersOption;
  /** The name or NodeId of the one spoke that is to answer. The call runs there or fails. */
  to?: string;
}

export interface CallContext {
  /** The caller, as the hub has authenticated it. */
  identity: { id: string; scopes: string[] };
  headers: Record<string, string>;
  /** Aborted when the caller cancels or the connection ends. */
  signal: AbortSignal;
}

/**
 * Thrown by an operation's handler to send its message to any caller. The text of other errors goes only to callers with
 * the scope `admin` or `full`.
 */
export class CallError extends Error {}

export interface OperationOptions {
  description?: string;
  /** A JSON Schema for listings and the console. The handler must still validate its input. */
  inputSchema?: object;
  /** By default `subscription` for a generator function, and otherwise `mutation`. */
  kind?: "query" | "mutation" | "subscription";
}

export type Listener<E> = ((event: E) => void) | { handleEvent(event: E): void };

export interface Hub extends EventTarget {
  readonly state: State;
  /** The reason why `state` is not `open`. */
  readonly error: BrokerError | null;
  readonly nodeId: string;
  readonly hubId: string;

  /** Call an operation and return its result. */
  call<Output = any>(id: string, input?: unknown, options?: CallOptions): Promise<Output>;
  /** Call a streaming operation and yield its items. Leaving the loop cancels the call. */
  stream<Item = any>(id: string, input?: unknown, options?: CallOptions): AsyncGenerator<Item, void, undefined>;
  /** Provide an operation. A generator function provides a stream. */
  operation<Input = any>(id: string, handler: (input: Input, call: CallContext) => unknown, options?: OperationOptions): void;

  /** Publish an event. Resolves when the hub has acknowledged it. */
  publish(topic: string, detail?: unknown, options?: { key?: string; headers?: HeadersOption }): Promise<void>;
  /** Read stored topics from the hub's log, with positions that outlast the page. */
  subscribe<Detail = any>(
    patterns: string | readonly string[],
    options: { carrier: "log"; since?: "start" | "last" | Positions | null },
  ): Starting<LogSubscription<Detail>>;
  /** Subscribe to topics. A number in `since` applies to each run of each publisher. */
  subscribe<Detail = any>(patterns: string | readonly string[], options?: { since?: "start" | "last" | number | null }): Starting<Subscription<Detail>>;

  /** Publish `event.detail` on the topic `event.type`. A failure is reported as `__error`. */
  dispatchEvent(event: Event | { type: string; detail?: unknown }): boolean;
  addEventListener(type: "__state", listener: Listener<CustomEvent<State>>, options?: AddEventListenerOptions): void;
  addEventListener(type: "__error", listener: Listener<CustomEvent<BrokerError>>, options?: AddEventListenerOptions): void;
  /** Listen to a topic or pattern. The first listener subscribes to it. */
  addEventListener<Detail = any>(pattern: string, listener: Listener<TopicEvent<Detail>>, options?: AddEventListenerOptions): void;
  addEventListener(pattern: string, listener: EventListenerOrEventListenerObject | null, options?: AddEventListenerOptions | boolean): void;
  removeEventListener(type: string, listener: Listener<any> | null): void;

  /** Disconnect for good. Open calls and unacknowledged publishes fail with `CLOSED`. */
  close(): void;
}
