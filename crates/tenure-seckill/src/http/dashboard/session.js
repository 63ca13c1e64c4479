// Logs in, polls the figures and runs the audits. The token stays in this tab's memory only.
//
// `poll` reads all figures. While that is slow, `tick` asks for those that do not depend on the database. `tick` also
// renders, so figures are marked as old even if no answer comes at all.

const POLL_MS = { shortest: 1000, longest: 5000 };
const TICK_MS = 500;
// After this long without an answer, the node's own figures are requested separately.
const OVERDUE_MS = 1500;
// Figures of this age are marked as old.
const OLD_MS = 4000;
const AUDIT_INTERVAL_MS = 30000;

const byId = id => document.getElementById(id);
const nodes = new Nodes();
const cards = new Map();
let token = "";
// Times are by the browser's clock, so that an age does not depend on the clock of a node.
let sales = { statuses: [], seenAt: 0, hasFailed: false };
// The cache's counts of each sale, with the time at which they were seen.
const cachedSales = new Map();
// Why the last request failed, if it did.
let failure = "";
let pollTimer;
let sessionStart = Date.now();
let needsLogin = false;
let isAskingNode = false;
let isAuditScheduled = false;

// Sends a request, and throws an error whose message the operator can read.
async function api(path, { seconds = 15, headers = {}, ...options } = {}) {
  if (token) headers = { ...headers, authorization: `Bearer ${token}` };
  const response = await fetch(path, { ...options, headers, signal: AbortSignal.timeout(seconds * 1000) })
    .catch(() => { throw Error("The service does not answer."); });
  if (response.ok) return response.json().catch(() => { throw Error("The service's answer was cut off."); });
  const { detail } = await response.json().catch(() => ({}));
  throw Object.assign(Error(`The service rejected the request: ${detail ?? response.status}.`), { status: response.status });
}

const showAlert = text => showText(byId("alert"), text);

function showLogin(message) {
  needsLogin = true;
  byId("login").hidden = false;
  byId("shown").hidden = true;
  byId("key").select();
  showAlert(message);
}

// Returns a sentence if figures are old, and otherwise an empty text.
function describeAge(subject, seenAt) {
  const age = Date.now() - seenAt;
  return age < OLD_MS ? "" : `${subject} are ${formatSeconds(age)} old, from ${formatClock(seenAt)}.`;
}

// Running sales come first, then upcoming ones by their start, then closed ones with the latest first.
function compareSales(a, b, now) {
  const phase = phaseOf(a, now);
  const byPhase = PHASES.indexOf(phase) - PHASES.indexOf(phaseOf(b, now));
  return byPhase || (phase === "Upcoming" ? a.opens_at - b.opens_at : phase === "Closed" ? b.closes_at - a.closes_at : 0);
}

function renderSales() {
  const { now, seenAt, stores } = nodes.latest;
  for (const id of cards.keys()) {
    if (sales.statuses.some(({ sale }) => sale.id === id)) continue;
    cards.delete(id);
    cachedSales.delete(id);
  }
  const cacheNote = { none: "there is no cache", ok: "the sale is not loaded" }[stores?.cache] ?? "unknown";
  const roots = sales.statuses.toSorted((a, b) => compareSales(a.sale, b.sale, now)).map(status => {
    const { id } = status.sale;
    const cached = cachedSales.get(id);
    const old = {
      node: describeAge("All figures", seenAt),
      database: describeAge("The database's figures", sales.seenAt),
      cache: cached ? describeAge("The cache's figures", cached.seenAt) : "",
    };
    if (!cards.has(id)) cards.set(id, new SaleCard(id, api, poll));
    cards.get(id).update({ status, reports: nodes.reportsFor(id), cached: cached?.items, cacheNote, old, now });
    return cards.get(id).root;
  });
  // Moving a card would take the focus from its form, so the list is rebuilt only if the order has changed.
  const list = byId("sales");
  if (roots.length !== list.children.length || roots.some((root, index) => root !== list.children[index])) {
    list.replaceChildren(...roots);
  }
  byId("empty").hidden = roots.length > 0 || sales.seenAt === 0;
}

function render() {
  if (needsLogin) return;
  if (!nodes.latest) return showAlert(failure && `${failure} This page keeps trying.`);
  renderSales();
  const { seenAt } = nodes.latest;
  const isSilent = Date.now() - seenAt >= OLD_MS;
  const count = nodes.running().length;
  byId("status").textContent = `Updated ${formatClock(seenAt)} · traffic of ${count} ${count === 1 ? "node" : "nodes"}`;
  const stores = nodes.stores();
  byId("stores").replaceChildren(...stores.map(({ name, text, style }) =>
    element("li", `badge ${isSilent ? "" : style}`, `${name}: ${isSilent ? "unknown" : text}`)));
  const alerts = stores.map(store => store.alert);
  if (sales.hasFailed && !stores[0].alert) alerts.unshift("The stock cannot be read from the database.");
  showAlert(failure || (isSilent ? "The service does not answer." : alerts.filter(Boolean).join(" ")));
  showText(byId("degraded"), nodes.describeDegraded());
}

// `askedAt` is the time of the request, if it asked for the sales. A slow read may be as old as that.
function accept(figures, askedAt) {
  failure = "";
  needsLogin = false;
  nodes.add(figures);
  if (askedAt >= sales.seenAt) {
    sales = figures.sales ? { statuses: figures.sales, seenAt: askedAt, hasFailed: false } : { ...sales, hasFailed: true };
  }
  if (figures.sales && figures.stores?.cache === "ok") cachedSales.clear();
  for (const [id, items] of Object.entries(figures.cached ?? {})) cachedSales.set(id, { items, seenAt: Date.now() });
  render();
  if (byId("shown").hidden) {
    byId("login").hidden = true;
    byId("shown").hidden = false;
    byId("shown").focus({ preventScroll: true });
  }
  if (!isAuditScheduled && cards.size > 0) {
    isAuditScheduled = true;
    auditAll();
  }
}

// Requests the figures and shows them.
async function load({ withSales }) {
  const usedToken = token;
  const askedAt = Date.now();
  try {
    const figures = await api(withSales ? "operator/figures" : "operator/figures?sales=false");
    if (usedToken === token) accept(figures, withSales ? askedAt : -1);
  } catch (error) {
    if (usedToken !== token) return;
    if (error.status === 401) return showLogin(token && "This is not the operator's token.");
    // The other kind of request may have been answered in the meantime, and then only the database is slow.
    if (error.status || !(nodes.latest?.seenAt > askedAt)) failure = error.message;
    render();
  }
}

async function poll() {
  clearTimeout(pollTimer);
  const start = performance.now();
  if (!document.hidden) await load({ withSales: true });
  if (needsLogin) return;
  // Buyers come first, so a database that is slow to read the sales is asked less often.
  const pause = Math.min(Math.max(POLL_MS.shortest, 2 * (performance.now() - start)), POLL_MS.longest);
  clearTimeout(pollTimer);
  pollTimer = setTimeout(poll, pause);
}

async function tick() {
  if (document.hidden || needsLogin) return;
  const silence = Date.now() - (nodes.latest?.seenAt ?? sessionStart);
  if (silence < OVERDUE_MS) return;
  render();
  if (isAskingNode) return;
  isAskingNode = true;
  await load({ withSales: false });
  isAskingNode = false;
}

async function auditAll() {
  const start = performance.now();
  if (!document.hidden && !byId("shown").hidden) {
    for (const card of [...cards.values()]) await card.audit();
  }
  setTimeout(auditAll, Math.max(AUDIT_INTERVAL_MS, 20 * (performance.now() - start)));
}

byId("login").onsubmit = event => {
  event.preventDefault();
  showAlert("");
  // A header carries bytes. Other tools send those of UTF-8.
  token = String.fromCharCode(...new TextEncoder().encode(byId("key").value.trim()));
  needsLogin = false;
  sessionStart = Date.now();
  poll();
};
document.onvisibilitychange = () => {
  if (!document.hidden && byId("login").hidden) poll();
};
setInterval(tick, TICK_MS);
poll();
