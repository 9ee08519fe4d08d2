// An application that uses the whole API. test_package.py checks its types, bundles it, and runs it in Chromium and Node.
import { connect, type BrokerError, type Positions, type State, type TopicEvent, type Verdict } from "iroh-broker";

interface Order { id: number }

export async function main(url: string) {
  const keyPair = (await crypto.subtle.generateKey("Ed25519", false, ["sign"])) as CryptoKeyPair;
  const hub = await connect(url, { name: "app", keyPair, strict: true, retry: true, signal: new AbortController().signal });
  const states: State[] = [hub.state];
  hub.addEventListener("__state", event => states.push(event.detail));

  hub.operation("double", (n: number, { identity, headers }) => [2 * n, identity.id === hub.nodeId, identity.scopes, headers], { kind: "query" });
  hub.operation("count", async function* () { yield* [1, 2]; });
  const doubled = await hub.call("double", 21, { timeout: 30_000, headers: { a: "b" } }), items: number[] = [];
  for await (const item of hub.stream<number>("count")) items.push(item);
  const code = await hub.call("nothing").catch((error: BrokerError) => error.code);

  const heard = new Promise<TopicEvent<Order>>(done => hub.addEventListener<Order>("orders.*", done, { once: true }));
  hub.dispatchEvent(new CustomEvent("orders.created", { detail: { id: 1 } }));
  await hub.publish("orders.created", { id: 2 }, { key: "k" });

  let since: Positions | "start" = "start";
  const ids: number[] = [];
  while (ids.length < 2) {
    const orders = hub.subscribe<Order>("orders.*", { carrier: "log", since });
    for await (const { detail } of orders) {
      ids.push(detail.id);
      since = JSON.parse(JSON.stringify(orders.positions())) as Positions;
      break;
    }
  }
  const verdict: Verdict = hub.subscribe(["other"]).verdict;
  const settled: Verdict = await (await hub.subscribe("other")).settle({ timeout: 30_000 });
  if (settled !== "complete") throw new Error(settled);
  const { topic, meta } = await heard;
  hub.close();
  return { doubled, items, code, topic, seq: meta.seq, ids, verdict, states };
}

export async function mistakes() {
  const hub = await connect();
  // @ts-expect-error: only a subscription to the log has positions
  hub.subscribe("t").positions();
  // @ts-expect-error: positions need the log
  hub.subscribe("t", { since: { log: "" } });
  // @ts-expect-error: headers are strings
  hub.call("a", null, { headers: { n: 1 } });
}
