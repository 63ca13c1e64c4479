// The latest figures of each node that has answered, and what they say about the stores.

// A node that has not answered for this long no longer counts as running.
const NODE_SILENCE_MS = 15000;
// For this long, the page mentions an outage that has ended.
const OUTAGE_MEMORY_MS = 600000;
const STORES = [
  { field: "database", name: "Database", effect: "Orders cannot be placed." },
  { field: "cache", name: "Cache", effect: "Orders go straight to the database, unless another node reaches the cache." },
  { field: "lock", name: "Lock store", effect: "Orders are placed without locks." },
];
const FAILURES = { away: "unavailable", slow: "not answering" };

class Nodes {
  byId = new Map();
  // The figures that arrived last.
  latest;
  // The number of answers so far, and that number at the first answer of the newest node.
  answers = 0;
  newestJoinedAt = 0;
  // By store: whether it is failing, and since when it has been in that state.
  changes = new Map();
  // By store: when the number of requests that were handled without it last grew.
  degradedAt = new Map();

  add(figures) {
    const previous = this.byId.get(figures.node);
    this.answers += 1;
    if (!previous) this.newestJoinedAt = this.answers;
    this.latest = { ...figures, seenAt: Date.now(), answer: this.answers };
    this.byId.set(figures.node, this.latest);
    for (const { field } of STORES) {
      if (degradedCount(figures, field) > degradedCount(previous, field)) this.degradedAt.set(field, Date.now());
      const isFailing = this.failuresOf(field).length > 0;
      if (isFailing !== (this.changes.get(field)?.isFailing ?? false)) this.changes.set(field, { isFailing, at: Date.now() });
    }
  }

  // A node has a new id after a restart. So any node may be the newest one's predecessor, until it answers again.
  running() {
    return [...this.byId.values()].filter(node =>
      node.answer >= this.newestJoinedAt && this.latest.seenAt - node.seenAt <= NODE_SILENCE_MS);
  }

  // The traffic of a node that has stopped still took place, but its backlog is gone.
  reportsFor(sale) {
    const running = this.running();
    return [...this.byId.values()].filter(node => Object.hasOwn(node.activity, sale)).map(node =>
      running.includes(node) ? node.activity[sale] : { ...node.activity[sale], backlog: 0, oldest_waiting_ms: null, stuck_items: [] });
  }

  failuresOf(field) {
    return this.running().map(node => FAILURES[node.stores?.[field]]).filter(Boolean);
  }

  // Returns the badge of each store, with an alert if the store is failing.
  stores() {
    const running = this.running();
    return STORES.map(({ field, name, effect }) => {
      const failures = this.failuresOf(field);
      const change = this.changes.get(field);
      if (failures.length > 0) {
        const where = failures.length < running.length ? ` on ${failures.length} of ${running.length} nodes` : "";
        const alert = `The ${name.toLowerCase()} has been ${failures[0]}${where} since ${formatClock(change.at)}. ${effect}`;
        return { name, text: failures[0] + where, style: "bad", alert };
      }
      const states = running.map(node => node.stores?.[field]);
      if (!states.includes("ok")) return { name, text: states.includes("none") ? "not used" : "unknown", style: "" };
      const since = change && Date.now() - change.at < OUTAGE_MEMORY_MS ? ` since ${formatClock(change.at)}` : "";
      return { name, text: `ok${since}`, style: "good" };
    });
  }

  describeDegraded() {
    return STORES.filter(({ field }) => Date.now() - this.degradedAt.get(field) < OUTAGE_MEMORY_MS).map(({ field, name }) => {
      const count = sum([...this.byId.values()].map(node => degradedCount(node, field)));
      const last = formatClock(this.degradedAt.get(field));
      return `Requests handled without the ${name.toLowerCase()}: ${formatNumber(count)}, the last before ${last}.`;
    }).join(" ");
  }
}

function degradedCount(figures, store) {
  return figures?.counted.seckill_degraded_total?.[store] ?? 0;
}

