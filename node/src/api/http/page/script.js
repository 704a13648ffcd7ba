// The status page. It polls the node and rebuilds the page from the answer. Text from the node only ever becomes text
// nodes and attribute values; the Content-Security-Policy forbids every way of parsing it as markup.

const POLL_MS = 1000;
const TIMEOUT_MS = 3000;
// Data of this age is stale even if no request has failed, as after the computer has slept.
const EXPIRED_MS = 10000;
const EVENTS_SHOWN = 8;

// Each tone has its own shape, so that nothing depends on colour.
const CIRCLE = "M12 2.5a9.5 9.5 0 1 0 0 19a9.5 9.5 0 1 0 0-19";
const ICONS = {
  good: `${CIRCLE}M7.8 12.3l2.9 2.9 5.5-6`,
  warn: "M12 3.2 2.3 20.3h19.4zM12 10v4.4m0 2.9v.1",
  bad: "M8.1 2.5h7.8l5.6 5.6v7.8l-5.6 5.6H8.1l-5.6-5.6V8.1zM9 9l6 6m0-6-6 6",
  busy: "M4 8.5h15m-4-4 4 4-4 4M20 15.5H5m4-4-4 4 4 4",
  wait: `${CIRCLE}M12 7v5l3.2 2`,
  idle: `${CIRCLE}M9.2 9.2h5.6v5.6H9.2z`,
  unknown: `${CIRCLE}M9.4 9.5a2.6 2.6 0 1 1 3.8 2.3c-.8.5-1.2 1-1.2 1.9m0 3v.1`,
  info: `${CIRCLE}M12 11v5.500m0-9v.1`,
};
// The tone of each state, and its words after a number.
const STATES = {
  "safe": ["good", "safe"],
  "stopped": ["idle", "stopped"],
  "starting": ["wait", "starting or stopping"],
  "conflict": ["warn", "in conflict"],
  "at-risk": ["warn", "at risk"],
  "failing-over": ["busy", "failing over"],
  "unknown": ["unknown", "in an unknown state"],
  "down": ["bad", "down"],
};
const ROLES = {
  "primary": "Primary",
  "taking-over": "Taking over",
  "standby": "Standby",
  "unfit": "Cannot take over",
  "storage": "Storage only",
};
const OUTCOMES = {
  current: "Current",
  continued: "Continued",
  conflict: "Conflict",
  settled: "Merged or resolved",
  superseded: "Nothing lost",
  unmerged: "Not merged",
};
// The guest's ports on which a browser is unlikely to get an answer, and those on which it probably needs TLS.
const OTHER_PORTS = [21, 22, 23, 25, 53, 110, 139, 143, 389, 445, 465, 587, 636, 853, 993, 995, 1883, 2049, 2222, 3306,
  3389, 4190, 5222, 5269, 5432, 5900, 6379, 8883, 22000];
const TLS_PORTS = [443, 8443, 9443];
const RANGES = { "5m": "5 min", "1h": "1 hour", "24h": "24 hours" };

let data = null;
let answeredAt = null;
let isStale = false;
let showsAllEvents = false;
// The index of the point under the pointer in the charts.
let pointed = null;
let requests = 0;
let timer;

// Building and updating the DOM

// Direction overrides in a name would reorder the sentence around it.
const plain = (text) => String(text).replace(/[\u202a-\u202e\u2066-\u2069]/g, "\ufffd");
const present = (children) => children.flat(Infinity).filter((child) => child || child === 0);

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(typeof attributes === "string" ? { class: attributes } : attributes)) {
    if (value !== "" && value !== false) element.setAttribute(name, value);
  }
  element.append(...present(children).map((child) => (child instanceof Node ? child : plain(child))));
  return element;
}

// `attributes` is an object, or just the class.
const html = (tag, attributes, ...children) => fill(document.createElement(tag), attributes, children);
const svg = (tag, attributes, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

// Changes only what differs, which preserves the focus, selected text and a screen reader's position.
function patch(parent, wanted) {
  wanted.forEach((next, index) => {
    const old = parent.childNodes[index];
    if (!old) return parent.append(next);
    if (old.nodeName !== next.nodeName) return old.replaceWith(next);
    if (old.nodeType === Node.TEXT_NODE) {
      if (old.data !== next.data) old.data = next.data;
      return;
    }
    old.getAttributeNames().filter((name) => !next.hasAttribute(name)).forEach((name) => old.removeAttribute(name));
    for (const { name, value } of next.attributes) {
      if (old.getAttribute(name) !== value) old.setAttribute(name, value);
    }
    patch(old, [...next.childNodes]);
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
}

const show = (id, ...children) => patch(document.getElementById(id), [...html("div", "", children).childNodes]);

const icon = (tone) =>
  svg("svg", { class: `icon ${tone}`, viewBox: "0 0 24 24", "aria-hidden": true }, svg("path", { d: ICONS[tone] }));

// Text

const counted = (count, noun) => `${count} ${noun}${count === 1 ? "" : "s"}`;
const UNITS = [["d", 86400000, 2], ["h", 3600000, 2], ["min", 60000, 2], ["s", 1000, 1], ["ms", 1, 0]];

function duration(ms) {
  const [unit, size] = UNITS.find(([, size, least]) => ms >= size * least);
  const value = ms / size;
  return `${value < 10 ? Number(value.toFixed(1)) : Math.round(value)} ${unit}`;
}

const elapsed = (ms) => duration(Math.max(1, Math.round(ms / 1000)) * 1000);

function clock(ms) {
  const time = new Date(ms);
  const day = time.toDateString() === new Date().toDateString() ? {} : { month: "short", day: "numeric" };
  return time.toLocaleString([], { ...day, hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" });
}

// A date is rounded up to a second, so that a rollback to it does not select the snapshot before it.
const date = (ms) => new Date(Math.ceil(ms / 1000) * 1000)
  .toLocaleString([], { dateStyle: "medium", timeStyle: "medium", hourCycle: "h23" });

// The selected service and range are in the URL's fragment.

function selection() {
  const chosen = new URLSearchParams(location.hash.slice(1));
  if (!Object.hasOwn(RANGES, chosen.get("range"))) chosen.set("range", "5m");
  return chosen;
}

function choices(label, key, current, options) {
  return html("nav", { class: "choices", "aria-label": label }, options.map(([value, text]) => {
    const chosen = selection();
    chosen.set(key, value);
    return html("a", { href: `#${chosen}`, "aria-current": value === current }, text);
  }));
}

// Verdicts

const findings = (all) => all.length > 0 && html("ul", "findings", all.map(({ what, next, command }) =>
  html("li", "", html("strong", "", what), " ", html("span", "", next, " ", command && html("code", "", command)))));

const card = (tone, level, headline, summary, ...more) =>
  html("article", `card verdict ${tone}`,
    html("div", "answer", icon(tone), html("div", "", html(level, "", headline), html("p", "", summary))), more);

const definitions = (name, entries) =>
  html("dl", name, entries.map(([term, value]) => html("div", "", html("dt", "", term), html("dd", "", value))));

function failover({ time_ms, from, to, outage_ms }) {
  const place = from === to ? `restored on ${to}` : `from ${from} to ${to}`;
  return `${date(time_ms)}, ${place} after ${duration(outage_ms)}`;
}

function containerStates({ containers }) {
  if (containers === null) return "Unknown: Docker does not answer";
  return containers.map(({ name, state }) => `${name} (${state})`).join(", ") || "None";
}

// A link to the service's web pages, through the node at which this page was opened unless the service has a name.
function link({ ports, hostname }) {
  const usable = ports.filter(({ protocol, guest_port, is_shared }) =>
    protocol === "tcp" && !OTHER_PORTS.includes(guest_port) && (!is_shared || hostname !== null));
  const isTls = ({ guest_port }) => TLS_PORTS.includes(guest_port);
  const port = usable.find(isTls) ?? usable.find(({ guest_port }) => guest_port === 80) ?? usable[0];
  if (!port) return null;
  const url = URL.parse(`${isTls(port) ? "https" : "http"}://${port.is_shared ? hostname : location.hostname}:${port.host_port}`);
  return url && html("a", { href: url.href, rel: "noreferrer" }, url.origin);
}

function backup({ has_archive, backup_age_ms }) {
  if (!has_archive) return "This node has no archive";
  return backup_age_ms === null ? "None yet" : `${elapsed(backup_age_ms)} ago`;
}

function facts(service) {
  const { last_failover, ports, traffic, cost, advice, primary, application, usage } = service;
  const address = link(service);
  const port = ({ protocol, host_port, guest_port }) => `${host_port} to ${guest_port}/${protocol}`;
  const unmeasured = primary === null || primary === data.node ? "Not measured yet" : `See the page of ${primary}`;
  return definitions("facts", [
    ...(address ? [["Open", address]] : []),
    ["Last backup", backup(service)],
    ["Last failover", last_failover ? failover(last_failover) : "None seen since this node started"],
    ["Ports", ports.map(port).join(", ") || "None"],
    ["Traffic", traffic ?? unmeasured],
    ...(usage ? [["On this node", usage]] : []),
    ...(cost ? [["Cost", cost]] : []),
    ...(advice ? [["Advice", advice]] : []),
    ...(application ? [["Containers", containerStates(application)]] : []),
  ]);
}

function serviceCard(service, level) {
  const figures = [
    ["Primary", service.primary ?? "None"],
    ["Can lose", service.survives > 0 ? counted(service.survives, "node") : "No node"],
    service.is_sync
      ? ["Replication", service.is_disk_only ? "Synced disk writes" : "Synchronous"]
      : ["Replication lag", service.lag_ms === null ? "\u2013" : duration(service.lag_ms)],
    ["Durable snapshot", service.durable_seq ?? "None"],
  ];
  return card(STATES[service.safety][0], level, service.headline, service.summary,
    findings(service.findings), service.primary !== null && definitions("figures", figures), facts(service));
}

const isWitness = (node) => /^sustain:witness(:|$)/.test(node.domain);

// One line for all services, the most urgent first.
function headline() {
  const { services, stored } = data;
  if (data.nodes.some((node) => node.is_own && isWitness(node))) return "This node is a witness";
  if (services.length === 0) return stored.length > 0 ? "This node only stores data" : "No services yet";
  if (services.length === 1) return services[0].headline;
  if (services.every(({ safety }) => safety === "safe")) {
    return services.length === 2 ? "Both services are safe" : `All ${services.length} services are safe`;
  }
  const counts = new Map();
  services.forEach(({ safety }) => counts.set(safety, (counts.get(safety) ?? 0) + 1));
  const part = ([safety, count], index) => `${index === 0 ? counted(count, "service") : count} ${STATES[safety][1]}`;
  return [...counts].map(part).join(", ");
}

function verdicts() {
  const { services, stored } = data;
  const others = `${stored.join(", ")}. A node that runs a service can tell whether it is safe.`;
  if (data.nodes.some((node) => node.is_own && isWitness(node))) {
    return card("info", "h1", headline(), "It only votes. A node that runs a service can tell whether that is safe.");
  }
  if (services.length === 0) {
    const create = ["Create the first with ", html("code", "", "snapctl service create"), "."];
    return card("info", "h1", headline(), stored.length > 0 ? `It has snapshots of ${others}` : create);
  }
  const note = stored.length > 0 && html("p", "quiet stored", `This node also stores snapshots of ${others}`);
  if (services.length === 1) return [serviceCard(services[0], "h1"), note];
  const cards = services.map((service) => serviceCard(service, "h2"));
  return [html("h1", "overall", headline()), html("div", "several", cards), note];
}

const transfers = () => data.transfers.map(([text, value, max]) =>
  html("label", "quiet transfer", `${text[0].toUpperCase()}${text.slice(1)}.`, html("progress", { value, max })));

// Nodes

function nodeTile(node) {
  const rtt = node.rtt_ms === null ? "" : `, ${node.rtt_ms < 1 ? "under 1 ms" : duration(node.rtt_ms)}`;
  const reach = node.is_reachable ? `Reachable${rtt}` : `Unreachable for ${elapsed(node.for_ms)}`;
  const tone = !node.is_reachable ? "bad" : node.role === "unfit" ? "warn" : "good";
  const role = isWitness(node) ? "Witness" : ROLES[node.role];
  const domain = isWitness(node) ? "" : node.domain;
  return html("li", "card node", icon(tone),
    html("div", "", html("strong", "", node.name),
      html("span", "quiet", node.is_own ? "This node" : reach, domain && ` \u00b7 ${domain}`),
      node.name === data.address_holder && html("span", "quiet", "Holds the cluster's address"),
      node.is_own && data.usage && html("span", "quiet", data.usage)),
    role && html("span", `tag ${node.role}`, role));
}

const section = (title, aside, ...body) =>
  html("section", "", html("div", "title", html("h2", "", title), aside), body);

function nodes() {
  const unlisted = data.members - data.nodes.length;
  const count = `${data.reachable} of ${data.members} reachable${unlisted > 0 ? `, ${unlisted} not listed` : ""}`;
  return section("Nodes", html("span", "quiet", count),
    data.findings.length > 0 && html("div", "card verdict warn", findings(data.findings)),
    html("ul", "nodes", data.nodes.map(nodeTile)));
}

// Charts

const isOutage = (point) => ["failing-over", "down"].includes(point?.safety);

// The least round duration that is at least `ms`, and whose half is round too.
function ceiling(ms) {
  const [, size] = UNITS.find(([, size, least]) => ms >= size * least);
  const power = size * 10 ** Math.floor(Math.log10(Math.max(ms / size, 1)));
  return power * [1, 2, 3, 4, 6, 8, 10].find((factor) => factor * power >= ms);
}

// The runs of consecutive indexes that pass a test, as [first, end].
function stretches(values, test) {
  const all = [];
  values.forEach((value, index) => {
    if (!test(value)) return;
    if (all.at(-1)?.[1] === index) all.at(-1)[1] += 1;
    else all.push([index, index + 1]);
  });
  return all;
}

function area(values, y) {
  return stretches(values, (value) => value !== null).map(([first, end]) => {
    const middle = values.slice(first, end).map((value, index) => `L${first + index + 0.5} ${y(value)}`).join("");
    const line = `M${first} ${y(values[first])}${middle}H${end}`;
    return [svg("path", { class: "area", d: `${line}V100H${first}z` }), svg("path", { class: "line", d: line })];
  });
}

function bars(values, y) {
  const bar = (value, index) => (value === null ? "" : `M${index + 0.15} 100V${Math.min(y(value), 99)}h.7V100z`);
  return svg("path", { class: "bars", d: values.map(bar).join("") });
}

function chart(title, meaning, read, draw) {
  const { points, step_ms } = data.detail.history;
  const values = points.map((point) => (point ? read(point) : null));
  const known = values.filter((value) => value !== null);
  const top = ceiling(Math.max(...known, 1));
  const span = RANGES[selection().get("range")];
  const percent = (index) => `${(100 * index) / points.length}%`;
  let reading = known.length > 0 ? `latest ${duration(known.at(-1))}, highest ${duration(Math.max(...known))}` : "no data";
  const description = `${title} over the last ${span}: ${reading}`;
  if (pointed !== null) {
    const value = values[pointed] === null ? "no data" : duration(values[pointed]);
    reading = `${value} at ${clock(answeredAt - (points.length - 1 - pointed) * step_ms)}`;
  }
  const plot = svg("svg", { class: "plot", role: "img", "aria-label": description },
    svg("pattern", { id: "hatch", width: 5, height: 5, patternUnits: "userSpaceOnUse", patternTransform: "rotate(45)" },
      svg("rect", { class: "hatch", width: 2, height: 5 })),
    ["0%", "50%", "100%"].map((y) => svg("line", { class: "rule", x2: "100%", y1: y, y2: y })),
    stretches(points, isOutage).map(([first, end]) =>
      svg("rect", { x: percent(first), width: percent(end - first), height: "100%", fill: "url(#hatch)" })),
    svg("svg", { viewBox: `0 0 ${points.length} 100`, preserveAspectRatio: "none" },
      draw(values, (value) => (100 - (100 * value) / top).toFixed(2))),
    pointed !== null && svg("line", { class: "cursor", x1: percent(pointed + 0.5), x2: percent(pointed + 0.5), y2: "100%" }));
  const axis = (name, labels) =>
    html("div", { class: name, "aria-hidden": true }, labels.map((label) => html("span", "", label)));
  return html("figure", "card chart",
    html("figcaption", "", html("h3", "", title), html("span", "reading", reading), html("span", "quiet", meaning)),
    axis("y", [duration(top), duration(top / 2), "0"]), plot,
    axis("x", [`${span} ago`, points.some(isOutage) ? "hatched: not serving" : "", "now"]));
}

function charts() {
  const { service } = data.detail;
  const names = data.services.map((one) => one.service).sort();
  const pause = ({ pause_us }) => (pause_us === null ? null : pause_us / 1000);
  const logged = data.services.find((one) => one.service === service && one.is_sync);
  const work = logged?.is_disk_only ? "synced writes" : "work";
  const lag = logged
    ? ["Snapshot age", `The log protects the ${work} since the durable snapshot`]
    : ["Replication lag", "The work that a failover would lose"];
  return section(`Replication of ${service}`,
    html("div", "controls",
      names.length > 1 && choices("Service", "service", service, names.map((name) => [name, name])),
      choices("Time range", "range", selection().get("range"), Object.entries(RANGES))),
    html("div", "pair",
      chart(...lag, (point) => point.lag_ms, area),
      chart("Pause", "How long the guest is paused for a snapshot", pause, bars)));
}

// Branches: the running line is a trunk on the left, and the other branches leave it to the right.

const isTrunk = ({ outcome }) => outcome === "current" || outcome === "continued";

function branchRow(row, index, all) {
  const hasAbove = all.slice(0, index).some(isTrunk);
  const hasBelow = row.after_seq > 0 || index < all.length - 1;
  const line = (y1, y2) => svg("line", { class: "trunk", x1: 10, x2: 10, y1, y2 });
  const x = isTrunk(row) ? 10 : 32;
  const drawing = svg("svg", { class: "lanes", "aria-hidden": true },
    hasAbove && line(0, 22),
    (isTrunk(row) ? hasBelow : hasAbove) && line(22, "100%"),
    !isTrunk(row) && svg("path", { class: "fork", d: "M32 22v8c0 18-22 12-22 30" }),
    svg("circle", { cx: x, cy: 22, r: 6 }));
  const count = row.last_seq - row.after_seq;
  const snapshots = count > 1 ? `Snapshots ${row.after_seq + 1} to ${row.last_seq}`
    : count === 1 ? `Snapshot ${row.last_seq}` : "No snapshots of its own";
  return html("li", row.outcome, drawing,
    html("div", "", html("strong", "", row.node), html("span", "quiet", `${snapshots}, term ${row.term}`)),
    html("span", `tag ${row.outcome}`, OUTCOMES[row.outcome]));
}

const list = (name, rows, empty, ...more) =>
  html("div", "card", rows.length > 0 ? html("ol", name, rows) : html("p", "quiet empty", empty), more);

const branches = () =>
  section(`Branches of ${data.detail.service}`, null,
    list("branches", data.detail.branches.map(branchRow), "The service has not run yet."));

// Restore points

const restorePointRow = ({ time_ms, snapshot, is_pinned }) =>
  html("li", "", html("span", "", date(time_ms)), html("code", "", snapshot),
    is_pinned && html("span", "tag info", "Pinned"));

function restorePoints() {
  const { service, restore_points } = data.detail;
  const empty = restore_points ? "This node knows of none." : "This node has not read them from its store.";
  return section(`Restore points of ${service}`, html("code", "", `snapctl rollback ${service} --to SNAPSHOT`),
    list("restore-points", (restore_points ?? []).map(restorePointRow), empty));
}

// Events

function eventRow({ time_ms, state, text }) {
  const [safety, headline] = state ?? [];
  return html("li", "", icon(STATES[safety]?.[0] ?? "info"),
    html("span", "", state && html("strong", "", `${headline}. `), text),
    html("time", { class: "quiet", datetime: new Date(time_ms).toISOString() }, clock(time_ms)));
}

function events() {
  const rows = (showsAllEvents ? data.events : data.events.slice(0, EVENTS_SHOWN)).map(eventRow);
  const more = html("button", { id: "more", type: "button" }, showsAllEvents ? "Show fewer" : `Show all ${data.events.length}`);
  return section("Events", html("span", "quiet", "As seen by this node"),
    list("events", rows, "Nothing has happened since this node started.", data.events.length > EVENTS_SHOWN && more));
}

// The page

function staleNotice() {
  const advice = "Services may well be running on other nodes: open another node's page. This page keeps trying.";
  if (!data) return card("unknown", "h1", "The node does not answer", advice);
  return [
    card("unknown", "h1", `Status unknown: ${data.node} does not answer`,
      `Its last answer came ${elapsed(Date.now() - answeredAt)} ago. ${advice}`),
    html("p", "outdated", `Everything below is out of date. It is from ${clock(answeredAt)}.`),
  ];
}

function render() {
  const state = isStale ? "Status unknown" : headline();
  document.title = `${plain(state)} \u00b7 sustain`;
  document.body.classList.toggle("stale", isStale);
  show("announcement", state);
  show("link", html("span", "dot"), isStale ? "Not live" : "Live");
  show("stale", isStale && staleNotice());
  if (!data) return show("content");
  show("place", "Cluster ", html("strong", "", data.cluster), ", seen from ", html("strong", "", data.node));
  show("content", html("div", "verdicts", !isStale && [verdicts(), transfers()]), nodes(), data.detail && charts(),
    html("div", data.detail ? "pair uneven" : "", data.detail && branches(), events()),
    data.detail && restorePoints());
}

async function poll() {
  clearTimeout(timer);
  const request = ++requests;
  if (data && !document.hidden && Date.now() - answeredAt > EXPIRED_MS) {
    isStale = true;
    render();
  }
  const answer = await fetch(`page/data?${selection()}`, { signal: AbortSignal.timeout(TIMEOUT_MS) })
    .then((response) => (response.ok ? response.json() : null))
    .catch(() => null);
  if (request !== requests) return;
  timer = setTimeout(poll, POLL_MS);
  isStale = !answer;
  if (answer) [data, answeredAt] = [answer, Date.now()];
  try {
    render();
  } catch (error) {
    // An upgraded node may send what this script cannot show. The old verdict must not stay up as if it were current.
    [data, isStale] = [null, true];
    render();
    throw error;
  }
}

function point(event) {
  const box = event.type === "pointermove" && event.target.closest(".plot")?.getBoundingClientRect();
  const count = data?.detail?.history.points.length;
  const index = box && count ? Math.floor(((event.clientX - box.left) / box.width) * count) : null;
  const before = pointed;
  pointed = index === null ? null : Math.max(0, Math.min(count - 1, index));
  if (pointed !== before) render();
}

document.body.addEventListener("pointermove", point);
document.body.addEventListener("pointerleave", point);
document.body.addEventListener("click", ({ target }) => {
  if (target.id !== "more") return;
  showsAllEvents = !showsAllEvents;
  render();
});
document.addEventListener("visibilitychange", poll);
window.addEventListener("hashchange", poll);
poll();
