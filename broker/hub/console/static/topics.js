// Topics: which stands still or loses, and for whom.
import { count, heading, link, numbers, searchField, table } from "./dom.js";

export function topics({ watch, about }) {
  const search = searchField("Search topics", about);
  const all = table("Topics", [
    { title: "Topic", value: row => row.topic, href: row => link("tail", row.topic), width: 2.4 },
    { title: "Carrier", value: row => row.carrier },
    numbers("Events /s", "rate"),
    numbers("Events", "events"),
    numbers("In memory", "kept"),
    numbers("Subscribers", "subscribers"),
    numbers("Lost", "lost", count, "bad"),
    numbers("Behind", "behind", count, "warn"),
    { title: "Slowest", value: row => row.slowest, width: 1.6 },
  ], { search, empty: "No topic has events or subscribers yet.", rank: row => 2 * !!row.behind + !!row.lost });
  watch("topics", all);
  return [heading("Topics", search), all];
}
