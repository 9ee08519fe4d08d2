// The Now page: alerts with advice, figures of the last ten minutes, and recent disconnects.
import { bytes, count, duration, prepareCanvas, explain, h, heading, moment, rows, set } from "./dom.js";
import { departures } from "./spokes.js";

const FIGURES = [
  ["spokes", "Spokes", count], ["published", "Events in /s", count], ["delivered", "Events out /s", count],
  ["calls", "Calls /s", count], ["lag", "Loop lag", duration], ["memory", "Memory", bytes],
];

export function now({ watch }) {
  const banner = h(".card.alert.dim", "Loading…"), list = h(".stack"), fill = rows(list, alert);
  const figures = FIGURES.map(figure), left = departures();
  watch("hub", {
    show(all) {
      const { alerts, figures: values } = all.get("hub");
      banner.hidden = alerts.some(one => !one.until);
      set(banner, "Healthy: the hub is ready and no alert is firing.", "card alert good");
      fill(alerts.map(one => [one.name, one]));
      for (const one of figures) one.show(values);
    },
    fail(error) {
      banner.hidden = false;
      set(banner, explain(error), "card alert bad");
    },
  });
  watch("departures", { show: all => left.show([...all].sort(([, a], [, b]) => a.at - b.at).slice(-5)), fail: left.fail });
  return [heading("Now"), banner, list, h("h2", "The last ten minutes"), h(".figures", figures), h("h2", "Recent disconnects"), left];
}

function alert() {
  const title = h("h2"), when = h("span.dim"), what = h("span"), where = h("a");
  const element = h("section", h(".bar", title, when), h("p", what, " ", where));
  function fill({ name, severity, summary, advice, page, since, until }) {
    element.className = `card alert ${until ? "dim" : severity === "page" ? "bad" : "warn"}`;
    set(title, until ? `Resolved: ${name}` : `${severity === "page" ? "Urgent" : "Warning"}: ${summary}`);
    set(when, until ? `${moment(since)} to ${moment(until)}` : `${name} · since ${moment(since)}`);
    set(what, advice);
    set(Object.assign(where, { href: `#${page}`, hidden: !page }), `See ${page} →`);
  }
  return { element, fill };
}

function figure([key, title, text]) {
  const number = h("b", "–"), canvas = h("canvas", { role: "img" });
  function show({ [key]: values }) {
    const { pen, width, height, colour } = prepareCanvas(canvas), peak = Math.max(...values);
    const points = values.length > 1 ? values : [values[0], values[0]];
    set(number, text(values.at(-1)));
    canvas.title = `maximum: ${text(peak)}`;
    points.forEach((value, at) => pen.lineTo((at / (points.length - 1)) * width, height - 1 - (value / (peak || 1)) * (height - 6)));
    Object.assign(pen, { strokeStyle: colour("accent"), fillStyle: colour("accent"), lineWidth: 1.5 }).stroke();
    pen.lineTo(width, height);
    pen.lineTo(0, height);
    Object.assign(pen, { globalAlpha: 0.12 }).fill();
  }
  return Object.assign(h(".card", h("span.dim", title), number, canvas), { show });
}
