// Replays the histories from test_verdicts.py to broker.js, with a fake socket and fake timers.
async (histories, receipts) => {
  let socket, tick, redial, asked, reports, warnings, answersSync, isSyncAsked;
  console.warn = () => warnings++;
  window.WebSocket = class {
    constructor() { socket = this; }
    close() {}
    send(text) {
      const { type, detail } = JSON.parse(text);
      if (type === "__subscribe") asked.push(detail);
      if (type === "topic.sync") isSyncAsked = true;
      if (type === "topic.report") reports.push(detail);
    }
  };
  window.setInterval = action => void (tick = action);
  window.setTimeout = action => void (redial = action);
  Date.now = () => 1;
  const { connect } = await import("/broker.js"), results = [];
  const say = message => socket.onmessage({ data: JSON.stringify(message) });
  function up(hub) {
    say({ type: "hub.challenge", detail: { nonce: "", hub } });
    say({ type: "hub.register", detail: { maxFrameBytes: 1 << 20 } });
    [answersSync, isSyncAsked] = [hub !== "slow", false]; // a history answers for the hub "slow" itself
  }
  function passSecond() {
    tick();
    if (answersSync && isSyncAsked) say({ type: "topic.sync", detail: {} });
    isSyncAsked = false;
  }
  for (const steps of JSON.parse(histories)) {
    [asked, reports, warnings] = [[], [], 0];
    const connecting = connect(undefined, { token: "t", receipts });
    up("h");
    const hub = await connecting, all = [], words = [], read = [];
    for (const [step, what] of steps) {
      if (step === "subscribe") all.push(hub.subscribe(what.pattern, what));
      if (step === "say") say(what);
      if (step === "answer") say({ type: "topic.begin", detail: { ...what, tag: asked[what.tag].tag } });
      if (step === "down") socket.onclose({ code: 1006 });
      if (step === "up") { redial(); up(what); }
      if (step === "wait") for (let second = 0; second < what; second++) passSecond();
      if (all.some(one => one.verdict === "unknown" && !one.why)) throw new Error("unknown without a why");
      if (warnings !== all.filter(one => one.why && one.why !== "refused").length) throw new Error(`${warnings} warnings of unknown`);
      words.push(all.map(one => one.verdict));
    }
    hub.close();
    for (const one of all) read.push((one.why === "refused" ? [] : await Array.fromAsync(one)).map(event => event.detail));
    results.push({ words, read, reports, asked: asked.map(one => [one.since, one.again]) });
  }
  return JSON.stringify(results);
}
