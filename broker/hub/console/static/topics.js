// The Topics page: rates, losses and lag of each topic, and the backlog of each consumer group.
import { count, duration, h, heading, link, numbers, searchField, table } from "./dom.js";

export function topics({ watch, about }) {
  const search = searchField("Search topics and groups", about);
  const all = table("Topics", [
    { title: "Topic", value: row => row.topic, href: row => link("tail", row.topic), width: 2.4 },
    { title: "Carrier", value: row => row.carrier },
    numbers("Events /s", "rate"),
    numbers("Events", "events"),
    numbers("In memory", "kept"),
    numbers("Stored", "stored"),
    numbers("Subscribers", "subscribers"),
    numbers("Lost", "lost", count, "bad"),
    numbers("Behind", "behind", count, "warn"),
    { title: "Slowest", value: row => row.slowest, width: 1.6 },
  ], { search, empty: "No topic has events or subscribers yet.", rank: row => 2 * !!row.behind + !!row.lost });
  const groups = groupTable({ search, empty: "There are no consumer groups." });
  watch("topics", all);
  watch("names", groups);
  return [heading("Topics", search), all, h("h2", "Consumer groups"), groups];
}

export const groupTable = options => table("Groups", [
  { title: "Group", value: row => row.name, href: row => link("group", row.name), width: 1.6 },
  { title: "Topics", value: row => row.patterns.join(", "), width: 1.8 },
  { title: "Members", value: row => row.members.join(", ") || "none", tone: row => (row.connected ? "" : "warn"), width: 2 },
  numbers("Waiting", "waiting"),
  numbers("In progress", "out"),
  numbers("Oldest", "oldest", seconds => (seconds ? duration(seconds) : "")),
  numbers("Failing", "failed", count, "warn"),
  numbers("Dead letters", "unhandled", count, "bad"),
  numbers("Lost", "lost", count, "bad"),
], { ...options, rank: row => !!(row.unhandled || row.lost) + !row.connected });
