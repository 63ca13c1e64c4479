// The card of one sale. It is updated in place, so that its form keeps the focus and what was typed.

// The layers in their order, each with the labels under which the service counts its rejections.
const LAYERS = [
  { name: "Blocklist and limits", labels: ["rules"] },
  { name: "Cache", labels: ["flag", "cache"] },
  { name: "Admission", labels: ["queue"] },
  { name: "Buyer lock", labels: ["turns"] },
  { name: "Database", labels: ["database"] },
];
const PHASES = ["Running", "Upcoming", "Closed"];
const STOCK_BAR = [
  { field: "paid", color: "green", label: "paid" },
  { field: "unpaid", color: "orange", label: "unpaid" },
  { field: "held", color: "blue", label: "reserved" },
  { field: "free", color: "grey", label: "free" },
];
const FUNNEL_BAR = [
  { field: "passed", color: "green", label: "passed" },
  { field: "stopped", color: "blue", label: "stopped" },
];
// An order that has waited for this long is stuck. The service admits orders that it expects to answer sooner.
const STUCK_MS = 2000;
// A stuck order leaves the backlog when it times out, so the last seconds of the history count as well.
const RECENT_SECONDS = 5;
// The reconciler expires an order within about a second.
const OVERDUE_ORDER_MS = 5000;

const segments = (bar, values) => bar.map(segment => ({ ...segment, value: values[segment.field] }));

function phaseOf({ opens_at, closes_at }, now) {
  if (now >= closes_at) return "Closed";
  return now < opens_at ? "Upcoming" : "Running";
}

// Adds up the histories of several nodes. The latency of a second is that of its slowest node.
function mergeHistories(reports, now) {
  const first = Math.floor(now / 1000) - CHART.seconds;
  const seconds = Array.from({ length: CHART.seconds }, () =>
    ({ accepted: 0, rejected: 0, deferred: 0, backlog: 0, p50_ms: null, p99_ms: null }));
  for (const second of reports.flatMap(report => report.history)) {
    const merged = seconds[second.at - first];
    if (!merged) continue;
    for (const field of ["accepted", "rejected", "deferred", "backlog"]) merged[field] += second[field];
    for (const field of ["p50_ms", "p99_ms"]) {
      if (second[field] !== null) merged[field] = Math.max(merged[field] ?? 0, second[field]);
    }
  }
  return seconds;
}

// Returns a sentence if orders do not get through, and otherwise an empty text.
function describeStall(backlog, oldestMs, recentSeconds, stuckItems) {
  if (oldestMs >= STUCK_MS) {
    return `Orders are stuck: ${formatNumber(backlog)} waiting, the oldest for ${formatSeconds(oldestMs)}.`;
  }
  if (stuckItems.length === 0) return "";
  const deferred = sum(recentSeconds.map(second => second.deferred));
  if (deferred > 0 && !recentSeconds.some(second => second.accepted > 0)) {
    return `Orders are stuck: in the last ${RECENT_SECONDS} s, none was accepted and ${formatNumber(deferred)} had to retry.`;
  }
  return `Orders are stuck for ${stuckItems.join(", ")}: in the last ${RECENT_SECONDS} s, buyers had to retry and none was accepted.`;
}

// Returns a sentence for each fault that the database shows, whichever node has caused it.
function describeFaults({ overdue_ms, bypasses_cache }) {
  return [
    overdue_ms >= OVERDUE_ORDER_MS ? `Unpaid orders do not expire: the oldest is ${formatSeconds(overdue_ms)} overdue.` : "",
    bypasses_cache ? "A node sells without the cache, so the database decides all late buyers." : "",
  ].join(" ").trim();
}

class SaleCard {
  // `api` sends a request to the service, and `refresh` polls the figures again.
  constructor(id, api, refresh) {
    this.id = id;
    this.path = `sales/${encodeURIComponent(id)}`;
    this.api = api;
    this.refresh = refresh;
    this.root = document.getElementById("sale").content.firstElementChild.cloneNode(true);
    this.root.dataset.sale = id;
    this.part("name").textContent = id;
    this.part("stock-legend").append(...legendOf(STOCK_BAR));
    this.part("funnel-legend").append(...legendOf(FUNNEL_BAR));
    this.part("close").onclick = () => this.close();
    this.part("run-audit").onclick = () => this.audit();
    this.part("restock").onsubmit = event => {
      event.preventDefault();
      this.restock();
    };
  }

  part(name) {
    return this.root.querySelector(`[data-part="${name}"]`);
  }

  // `reports` holds the activity of each node for this sale, and `cached` the cache's counts, if there are any. `old`
  // has a sentence for each source of figures that is out of date.
  update({ status, reports, cached, cacheNote, old, now }) {
    this.updateHeading(status, now);
    this.updateStock(status.items, cached, cacheNote, Boolean(old.cache));
    this.updateActivity(reports, now);
    this.updateFunnel(reports);
    showText(this.part("faults"), describeFaults(status));
    for (const [source, text] of Object.entries(old)) this.root.classList.toggle(`old-${source}`, Boolean(text));
    // If the node is silent, all figures are old, and one sentence says so.
    showText(this.part("old"), old.node || `${old.database} ${old.cache}`.trim());
    this.isOld = Boolean(old.node || old.database);
    this.showVerdict();
  }

  updateHeading({ sale, refunds_due }, now) {
    const phase = phaseOf(sale, now);
    if (this.phase === undefined) this.root.open = phase === "Running";
    else if (phase === "Running" && this.phase !== phase) this.root.open = true;
    this.phase = phase;
    this.part("phase").textContent = phase;
    this.part("phase").classList.toggle("good", phase === "Running");
    this.part("hours").textContent = {
      Running: `until ${formatTime(sale.closes_at)}`,
      Upcoming: `from ${formatTime(sale.opens_at)}`,
      Closed: `since ${formatTime(sale.closes_at)}`,
    }[phase];
    this.part("refunds").hidden = refunds_due === 0;
    this.part("refunds").textContent = `${formatNumber(refunds_due)} ${refunds_due === 1 ? "refund" : "refunds"} due`;
    this.part("close").disabled = phase === "Closed";
  }

  updateStock(items, cached, cacheNote, isCacheOld) {
    const inCache = (item, field) => cached && Object.hasOwn(cached, item) ? cached[item][field] : 0;
    const formatCached = units => cached ? formatNumber(units) : "–";
    const available = sum(items.map(item => item.left));
    const offered = sum(items.map(({ item }) => inCache(item, "left")));
    this.part("available").textContent = formatNumber(available);
    this.part("available-note").textContent =
      cached && !isCacheOld && offered !== available ? `in the database; buyers see ${formatNumber(offered)}` : "in the database";
    this.part("reserved").textContent = formatCached(sum(items.map(({ item }) => inCache(item, "reserved"))));
    this.part("reserved-note").textContent = cached ? "not yet ordered" : cacheNote;
    // The API calls the units of unpaid orders `reserved`, after the state of those orders.
    this.part("unpaid").textContent = formatNumber(sum(items.map(item => item.reserved)));
    this.part("paid").textContent = formatNumber(sum(items.map(item => item.paid)));
    this.part("items").replaceChildren(...items.map(({ item, left, reserved: unpaid, paid }) => {
      const reserved = inCache(item, "reserved");
      // The database counts reserved units as available, until their order is committed.
      const held = Math.min(reserved, left);
      const cells = [formatNumber(left), formatCached(reserved), formatNumber(unpaid), formatNumber(paid)];
      return element("tr", "",
        element("th", "", item, left === 0 ? element("span", "badge bad", "Sold out") : ""),
        ...cells.map(text => element("td", "", text)),
        barCell(segments(STOCK_BAR, { paid, unpaid, held, free: left - held }), left + unpaid + paid));
    }));
    const select = this.part("restock").elements.namedItem("item");
    if (select.options.length !== items.length) select.replaceChildren(...items.map(({ item }) => new Option(item)));
  }

  updateActivity(reports, now) {
    const seconds = mergeHistories(reports, now);
    const { accepted, p99_ms } = seconds.at(-1);
    this.part("rate").textContent = formatNumber(accepted);
    const backlog = sum(reports.map(report => report.backlog));
    const oldest = Math.max(0, ...reports.map(report => report.oldest_waiting_ms ?? 0));
    const stuckItems = [...new Set(reports.flatMap(report => report.stuck_items ?? []))];
    this.stuck = describeStall(backlog, oldest, seconds.slice(-RECENT_SECONDS), stuckItems);
    showText(this.part("stuck"), this.stuck);
    this.part("p99").textContent = p99_ms === null ? "–" : `${formatNumber(Math.round(p99_ms))} ms`;
    this.part("p99-note").textContent =
      this.stuck ? "excludes the stuck orders" : p99_ms === null ? "no order in the last second" : "";
    this.part("backlog").textContent = formatNumber(backlog);
    this.part("backlog-note").textContent = oldest >= 1000 ? `the oldest for ${formatSeconds(oldest)}` : "";
    for (const tile of ["p99", "backlog"]) this.part(tile).classList.toggle("bad", Boolean(this.stuck));
    drawChart(this.part("orders-chart"), "New orders/s", seconds, [{ field: "accepted", color: "green" }]);
    drawChart(this.part("rejections-chart"), "Rejections/s", seconds, [
      { field: "deferred", color: "orange", label: "retry" },
      { field: "rejected", color: "blue", label: "final" },
    ]);
    drawChart(this.part("latency-chart"), "Latency in ms", seconds, [
      { field: "p99_ms", color: "orange", label: "p99" },
      { field: "p50_ms", color: "blue", label: "p50" },
    ]);
    drawChart(this.part("backlog-chart"), "Backlog of orders", seconds, [{ field: "backlog", color: "blue" }]);
  }

  updateFunnel(reports) {
    const outcomes = new Map();
    for (const [code, count] of reports.flatMap(report => Object.entries(report.outcomes))) {
      outcomes.set(code, (outcomes.get(code) ?? 0) + count);
    }
    // A repeated request that got its existing order is neither a new order nor a rejection.
    const repeated = outcomes.get("repeated") ?? 0;
    outcomes.delete("repeated");
    const total = sum([...outcomes.values()]);
    const row = (name, reached, stopped) => element("tr", "",
      element("th", "", name),
      element("td", "", formatNumber(reached)),
      element("td", "", stopped === null ? "" : formatNumber(stopped)),
      barCell(segments(FUNNEL_BAR, { passed: reached - (stopped ?? 0), stopped: stopped ?? 0 }), total));
    let reached = total;
    const rows = LAYERS.map(({ name, labels }) => {
      const stopped = sum(reports.flatMap(report => labels.map(label => report.rejected_by[label] ?? 0)));
      reached -= stopped;
      return row(name, reached + stopped, stopped);
    });
    this.part("funnel").replaceChildren(...rows, row("Accepted", reached, null));
    outcomes.delete("accepted");
    const reasons = [...outcomes].sort((a, b) => b[1] - a[1]).map(([code, count]) => `${formatNumber(count)} ${code}`);
    this.part("outcomes").textContent = [
      reasons.length > 0 ? `Reasons: ${reasons.join(", ")}.` : "",
      repeated > 0 ? `Not counted above: ${formatNumber(repeated)} repeated, which got their existing order.` : "",
    ].join(" ").trim();
  }

  // An audit checks only what the database has committed, so a pass is no good news while orders cannot get there.
  showVerdict() {
    if (!this.verdict) return;
    const { text, sound } = this.verdict;
    const caveat = !sound ? "" : this.stuck ? ", but orders are stuck" : this.isOld ? ", but the figures are old" : "";
    this.part("audit").textContent = text + caveat;
    this.part("audit").className = `audit ${!sound ? "bad" : caveat ? "muted" : "good"}`;
  }

  async audit() {
    try {
      const { sound, findings } = await this.api(`${this.path}/audit`, { seconds: 300 });
      this.verdict = { sound, text: `Audit ${sound ? "passed" : "failed"} at ${formatClock(Date.now())}` };
      const lines = findings.map(({ invariant, what }) => element("li", "", `${invariant}: ${what}`));
      this.part("findings").replaceChildren(...lines);
      this.part("findings").hidden = sound;
      if (!sound) this.root.open = true;
    } catch (error) {
      this.verdict = { sound: false, text: `The audit at ${formatClock(Date.now())} did not run. ${error.message}` };
    }
    this.showVerdict();
  }

  async close() {
    if (!confirm(`Close the sale "${this.id}" now? Existing orders can still be paid.`)) return;
    await this.act(async () => {
      await this.api(`${this.path}/close`, { method: "POST" });
      return "The sale is closed.";
    });
  }

  async restock() {
    const form = this.part("restock");
    const item = form.elements.namedItem("item").value;
    const quantity = form.elements.namedItem("quantity").valueAsNumber;
    const body = JSON.stringify({ item, quantity });
    // The key stays until the service has confirmed the request, so a second click after a timeout adds nothing twice.
    if (this.pendingRestock?.body !== body) {
      this.pendingRestock = { body, key: `dashboard-${crypto.getRandomValues(new Uint32Array(3)).join("-")}` };
    }
    const headers = { "content-type": "application/json", "idempotency-key": this.pendingRestock.key };
    await this.act(async () => {
      await this.api(`${this.path}/stock`, { method: "POST", headers, body });
      this.pendingRestock = undefined;
      form.elements.namedItem("quantity").value = "";
      return `${quantity < 0 ? "Removed" : "Added"} ${formatNumber(Math.abs(quantity))} of ${item}.`;
    });
  }

  // Runs an action of the operator, and shows the message that it returns or throws.
  async act(action) {
    const result = this.part("result");
    try {
      result.textContent = await action();
      result.className = "good";
    } catch (error) {
      result.textContent = error.message;
      result.className = "bad";
    }
    this.refresh();
  }
}

