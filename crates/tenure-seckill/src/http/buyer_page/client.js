// The buyer's page, and the reference for a client of the API. Data is only ever inserted as text, never as markup.
//
// A client must follow three rules, which `submit` and `deliver` implement:
//
// 1. Store a request with its idempotency key before sending it, and keep it until its answer is final.
// 2. After a 429, a 503 or no answer, repeat the same request, but not before `Retry-After` has passed. After `closed`,
//    repeat it at the opening, by the server's time.
// 3. Read the state of the order in the answer, because a repeat returns the order as it is now.

const POLL_MS = 1000;
const RENDER_MS = 100;
// Longer than the service's own timeout for an order.
const TIMEOUT_MS = 15000;
// A click that comes slightly too early is sent at the opening. A sale that was postponed needs a new click.
const MAX_WAIT_FOR_OPENING_MS = 2000;
const MIN_RETRY_MS = 50;

const REASONS_TO_RETRY = {
  "closed": "The sale has not opened yet.",
  "too-often": "You have asked too often.",
  "overloaded": "The shop is very busy, but not sold out.",
  "unavailable": "The shop is briefly unavailable, but not sold out.",
  "busy": "It is not known yet whether your request has succeeded.",
};
const REJECTIONS = {
  "sold-out": ({ item, left }) => left > 0
    ? `Only ${left} of ${item} left. Order fewer.`
    : `Sorry, ${item ?? "this item"} is sold out. Units come back if other buyers do not pay.`,
  "already-bought": () => "You already have an order in this sale.",
  "closed": () => "The sale is not open.",
  "denied": () => "You are not allowed to buy in this shop.",
  "too-many-units": () => "This is more than one order may have. Order fewer.",
  "settled": () => "This order cannot be changed any more.",
  "unknown": () => "This sale, item or order does not exist any more.",
};
const STATES = {
  "reserved": { color: "orange", text: "You got it! The units are yours if you pay in time." },
  "paid": { color: "green", text: "Your order is paid. Thank you!" },
  "shipped": { color: "green", text: "Your order is on its way." },
  "cancelled": { color: "", text: "Your order is cancelled, and its units are back on sale." },
  "expired": { color: "", text: "Your order was not paid in time, so its units are back on sale." },
  "refund-due": { color: "bad", text: "Your order cannot be delivered. You will get your money back." },
  "refunded": { color: "", text: "Your order has been refunded." },
};
const LIVE_STATES = ["reserved", "paid", "shipped"];

const byId = id => document.getElementById(id);
const sleep = ms => new Promise(resolve => setTimeout(resolve, ms));
// `crypto.randomUUID` needs HTTPS, which a phone on the local network does not have.
const randomHex = bytes =>
  Array.from(crypto.getRandomValues(new Uint8Array(bytes)), byte => byte.toString(16).padStart(2, "0")).join("");

// What survives a reload. A new tab is another buyer.
const stored = JSON.parse(sessionStorage.getItem(location.pathname)) ?? {
  buyer: `guest-${randomHex(3)}`,
  // The request that has no final answer yet, with the time of its next attempt.
  request: null,
  // The latest order of each sale and name.
  orders: {},
};
const store = changes => sessionStorage.setItem(location.pathname, JSON.stringify(Object.assign(stored, changes)));

let mayListSales = true;
let sales = [];
let terms;
let stock = {};
// The problem with which the last request has ended, if any.
let rejection;
let clockOffset = 0;

const serverTime = () => Date.now() + clockOffset;
// A real shop sends the signed name from its login service instead, as `authorization`.
const buyerHeaders = buyer => ({ "x-buyer": buyer });
const orderKey = () => `${currentSale()?.id} ${stored.buyer}`;
const currentOrder = () => stored.orders[orderKey()];
const storeOrder = (key, order) => store({ orders: { ...stored.orders, [key]: order } });

// Sends a request once. `retryMs` is undefined if the answer is final.
async function send({ method = "GET", path, headers, body }) {
  // Buyers who have lost their connections together must not return together.
  const defaultRetryMs = 1000 + Math.random() * 2000;
  try {
    const response = await fetch(path, { method, headers, body, cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) });
    const answer = await response.json().catch(error => response.ok ? Promise.reject(error) : { detail: `status ${response.status}` });
    // The answer's time is already past, so a request at the opening by this clock is never early.
    if (answer.now !== undefined) clockOffset = answer.now - Date.now();
    if (response.ok) return { value: answer };
    const isTransient = response.status === 408 || response.status === 429 || response.status >= 500;
    const retryAfterMs = Number(response.headers.get("retry-after")) * 1000;
    if (answer.code === "closed" && retryAfterMs) return { problem: answer, retryMs: retryMsUntilOpening(answer) };
    return { problem: answer, status: response.status, retryMs: retryAfterMs || (isTransient ? defaultRetryMs : undefined) };
  } catch {
    return { problem: {}, retryMs: defaultRetryMs };
  }
}

// If the opening has passed, the store's clock is behind that of the node, and the delay grows with each attempt.
function retryMsUntilOpening({ opens_at, now }) {
  if (now >= opens_at) return Math.min(Math.max(now - opens_at, MIN_RETRY_MS), MAX_WAIT_FOR_OPENING_MS);
  return opens_at - now > MAX_WAIT_FOR_OPENING_MS ? undefined : opens_at - now;
}

function submit(request, delayMs = 0) {
  if (stored.request) return;
  const reason = delayMs > 0 ? REASONS_TO_RETRY.closed : "";
  store({ request: { ...request, orderKey: orderKey(), notBefore: Date.now() + delayMs, reason } });
  deliver();
}

// Repeats the stored request until its answer is final. Payments and cancellations are idempotent without a key.
async function deliver() {
  while (stored.request) {
    const { request } = stored;
    render();
    await sleep(Math.max(request.notBefore - Date.now(), 0));
    const { value, problem, retryMs } = await send(request);
    if (retryMs === undefined) {
      // With `already-bought`, the next poll reads the order that the problem names.
      if (value || problem.order) storeOrder(request.orderKey, value ?? { number: problem.order });
      store({ request: null });
      rejection = problem;
      if (problem?.item !== undefined) stock[problem.item] = problem.left;
    } else {
      const reason = REASONS_TO_RETRY[problem.code] ?? "The shop does not answer.";
      store({ request: { ...request, notBefore: Date.now() + retryMs, reason } });
    }
  }
  render();
}

function describeRejection(problem) {
  // A shortage is outdated once units have come back.
  if (!problem || stock[problem.item] > problem.left) return "";
  // The service may add codes, so an unknown one is explained by its detail.
  return REJECTIONS[problem.code]?.(problem) ?? `The shop has rejected the request: ${problem.detail}.`;
}

async function refreshOrder() {
  const key = orderKey();
  const before = stored.orders[key];
  if (!before) return;
  const answer = await send({ path: `orders/${before.number}`, headers: buyerHeaders(stored.buyer) });
  if (answer.retryMs !== undefined) return answer;
  // A payment or a cancellation may have been answered meanwhile, and is then the newer state.
  if (stored.orders[key] === before) storeOrder(key, answer.value);
}

// Returns the sale that the address names, once it has been read.
const currentSale = () => `#${terms?.id}` === location.hash ? terms : undefined;

// Unless the address names a listed sale, chooses the one that is or will be open for longest. Only the operator can
// list the sales. A real shop knows its sale, and omits this step.
async function chooseSale() {
  const list = await send({ path: "sales?limit=1000" });
  mayListSales = list.status !== 401 && list.status !== 403;
  if (!list.value) return mayListSales ? list : undefined;
  sales = list.value.sales;
  const sale = sales.find(({ id }) => `#${id}` === location.hash) ?? sales.toSorted((a, b) => b.closes_at - a.closes_at)[0];
  // From now on, a new sale does not replace the one that the buyer is looking at.
  if (sale) history.replaceState(null, "", `#${sale.id}`);
}

// Reads the sale with the server's time, the stock and the order. Returns the answer that has failed, if one has.
async function refresh() {
  const failure = mayListSales && await chooseSale();
  if (failure) return failure;
  const id = location.hash.slice(1);
  const answer = id ? await send({ path: `sales/${encodeURIComponent(id)}` }) : {};
  if (answer.retryMs !== undefined) return answer;
  const sale = terms = answer.value;
  byId("empty").hidden = sale !== undefined;
  if (!sale) return;
  const units = await send({ path: `sales/${sale.id}/stock` });
  if (!units.value) return units;
  stock = units.value;
  renderOffer(sale);
  return refreshOrder();
}

async function poll() {
  for (;;) {
    const failure = await refresh();
    showText("alert", failure?.retryMs ? "The shop is unavailable, so this page may be out of date." : "");
    render();
    await sleep(failure?.retryMs ?? POLL_MS);
  }
}

// Shows a text, or hides the element if the text is empty.
function showText(id, text) {
  // A screen reader would announce the same text again.
  if (byId(id).textContent !== text) byId(id).textContent = text;
  byId(id).hidden = !text;
}

function element(name, ...children) {
  const node = document.createElement(name);
  node.append(...children);
  return node;
}

function formatDuration(ms) {
  const seconds = Math.max(Math.ceil(ms / 1000), 0);
  const [hours, minutes] = [Math.floor(seconds / 3600), Math.floor(seconds / 60) % 60];
  const pad = number => String(number).padStart(2, "0");
  return `${hours > 0 ? `${hours}:${pad(minutes)}` : minutes}:${pad(seconds % 60)}`;
}

// Replacing equal children would take the focus from them, and close an open list.
function replaceIfChanged(parent, children) {
  const isSame = children.length === parent.childNodes.length && children.every((child, index) => child.isEqualNode(parent.childNodes[index]));
  if (!isSame) parent.replaceChildren(...children);
}

function renderOffer(sale) {
  showText("name", sale.id);
  const items = Object.keys(stock);
  const row = item => element("tr", element("th", item), element("td", stock[item] > 0 ? stock[item].toLocaleString() : "Sold out"));
  replaceIfChanged(byId("stock"), items.map(row));
  replaceIfChanged(byId("item"), items.map(item => element("option", item)));
  byId("quantity").max = sale.most_per_order;
  const link = ({ id }) => element("p", "Another sale: ", Object.assign(element("a", id), { href: `#${id}` }));
  const others = sales.filter(other => other.id !== sale.id && other.closes_at > serverTime());
  replaceIfChanged(byId("others"), others.map(link));
  byId("others").hidden = others.length === 0;
}

function renderOrder(order) {
  byId("order").hidden = !order?.state;
  if (!order?.state) return;
  const { color = "", text = "" } = STATES[order.state] ?? {};
  const isUnpaid = order.state === "reserved";
  showText("state", order.state);
  byId("state").className = `badge ${color}`;
  showText("lines", `${order.lines.map(line => `${line.quantity} × ${line.item}`).join(", ")} for ${order.buyer}`);
  showText("meaning", text);
  showText("deadline", isUnpaid ? `Time left to pay: ${formatDuration(order.pay_until - serverTime())}` : "");
  byId("unpaid").hidden = !isUnpaid;
  byId("pay").disabled = byId("cancel").disabled = stored.request !== null;
}

function describeRequest({ reason, notBefore }) {
  if (!reason) return "Sending your request…";
  const seconds = Math.ceil((notBefore - Date.now()) / 1000);
  return `${reason} This page tries again ${seconds > 0 ? `in ${seconds} s` : "now"}.`;
}

function render() {
  showText("outcome", stored.request ? describeRequest(stored.request) : describeRejection(rejection));
  const sale = currentSale();
  // The page appears with the sale's stock.
  byId("shop").hidden = !sale || byId("name").textContent !== sale.id;
  if (byId("shop").hidden) return;
  const now = serverTime();
  const isOpen = sale.opens_at <= now && now < sale.closes_at;
  const isUpcoming = now < sale.opens_at;
  showText("countdown", isUpcoming ? `Opens in ${formatDuration(sale.opens_at - now)}` : isOpen ? "Open now" : "Closed");
  byId("countdown").className = isOpen ? "good" : "";
  const order = currentOrder();
  byId("choice").disabled = stored.request !== null;
  const isNearOrOpen = sale.opens_at - MAX_WAIT_FOR_OPENING_MS <= now && now < sale.closes_at;
  byId("buy").disabled = !isNearOrOpen || LIVE_STATES.includes(order?.state);
  renderOrder(order);
}

byId("buyer").value = stored.buyer;
byId("buyer").oninput = () => {
  store({ buyer: byId("buyer").value });
  rejection = undefined;
};
byId("form").onsubmit = event => {
  event.preventDefault();
  const order = {
    method: "POST",
    path: `sales/${currentSale().id}/orders`,
    headers: { ...buyerHeaders(stored.buyer), "content-type": "application/json", "idempotency-key": randomHex(16) },
    body: JSON.stringify([{ item: byId("item").value, quantity: byId("quantity").valueAsNumber }]),
  };
  // A request before the opening would only use up the buyer's rate limit.
  submit(order, currentSale().opens_at - serverTime());
};
// In a real shop, only the service that receives the provider's confirmation sends this, with the operator's token.
byId("pay").onclick = () => submit({ method: "POST", path: `orders/${currentOrder().number}/payment` });
byId("cancel").onclick = () =>
  submit({ method: "DELETE", path: `orders/${currentOrder().number}`, headers: buyerHeaders(stored.buyer) });
window.onhashchange = () => {
  rejection = undefined;
};

store({});
setInterval(render, RENDER_MS);
poll();
deliver();
