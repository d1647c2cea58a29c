// Polls the cluster's overview and draws it. Text enters the page only as text nodes.
"use strict";

const REFRESH_MS = 2000, REFRESH_MS_PER_NODE = 100, TIMEOUT_MS = 10000, JOBS_MAX = 8, SLOTS = 16384;
const STEP_MS = 30000, MINUTE_MS = 60000, HOUR_MS = 3600000;
let token = "", refreshMs = REFRESH_MS;

const byId = (id) => document.getElementById(id);
const count = (value) => Math.round(value).toLocaleString("en");
const perMinute = (value) => `${value.toLocaleString("en", { notation: "compact", maximumSignificantDigits: 3 })} /min`;
const seconds = (value) => value.toLocaleString("en", { maximumFractionDigits: value < 100 ? 1 : 0 });
const percent = (value) => `${(value * 100).toFixed(1)} %`;
const time = (ms) => (ms >= 1000 ? `${(ms / 1000).toFixed(2)} s` : `${ms.toFixed(ms < 1 ? 2 : 1)} ms`);
const shown = (value, format) => (value == null ? "–" : format(value));
const ratio = (part, whole) => (whole ? part / whole : null);
const total = (values) => values.reduce((sum, value) => sum + value, 0);

function bytes(value) {
  const power = Math.min(4, Math.floor(Math.log2(value || 1) / 10));
  return `${(value / 1024 ** power).toFixed(power ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

function element(tag, className, ...children) {
  const made = document.createElement(tag);
  made.className = className;
  made.append(...children);
  return made;
}

function bar(part, whole, text) {
  const filled = element("i", "");
  filled.style.width = `${Math.min(100, (100 * part) / (whole || 1))}%`;
  return element("span", "", element("span", "bar", filled), text);
}

const usage = (used, limit) => bar(used, limit, `${bytes(used)} of ${bytes(limit)}`);
const TONES = {
  up: "good", ready: "good", done: "good", working: "good", down: "bad", lost: "bad", failed: "bad", failing: "bad", running: "info", idle: "muted",
};
const badge = (state) => element("span", `badge ${TONES[state] ?? "warn"}`, state.replace("_", " "));

// The steps `from` to `to` of the history, which count back from the present. A series is named `family` or `family:member`.
function period(history, from, to) {
  const age = (step) => (step ? Math.min(history.covered_ms, history.newest_ms + (step - 1) * STEP_MS) : 0);
  const members = (family) => Object.entries(history.series)
    .filter(([name]) => name === family || name.startsWith(`${family}:`))
    .map(([name, steps]) => [name.slice(family.length + 1), total(steps.slice(from, to))]);
  const sum = (...families) => total(families.flatMap(members).map(([, value]) => value));
  // A start must not turn a few events into a high rate.
  const minutes = Math.max(STEP_MS, age(to) - age(from)) / MINUTE_MS;
  return { endAge: age(from), startAge: age(from + 1), members, sum, perMinute: (...families) => sum(...families) / minutes };
}

// Interpolates within the bucket, whose name is its range in microseconds. The last one ends at an hour, and gives its start.
function percentile(members, fraction) {
  const buckets = members.map(([range, within]) => [...range.split("-").map((us) => us / 1000), within]);
  let rank = total(members.map(([, within]) => within)) * fraction;
  for (const [start, end, within] of buckets.sort((one, other) => one[0] - other[0])) {
    if (within && within >= rank) return end >= HOUR_MS ? start : start + ((end - start) * rank) / within;
    rank -= within;
  }
  return null;
}

// The next of 1, 2, 4, 10, 20, 40 and so on, so that half of it is round too.
function scaleFor(peak) {
  const power = 10 ** Math.floor(Math.log10(peak || 1));
  return power * [1, 2, 4, 10].find((factor) => factor * power >= peak);
}

// A card with a line for each tone in `lines`, from the tone's function of a period. `top` is the end of the scale.
function chart(timeline, title, lines, format, { top, figure = [] } = {}) {
  const svg = (tag, attributes) => {
    const made = document.createElementNS("http://www.w3.org/2000/svg", tag);
    for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
    return made;
  };
  const { points, spanMs } = timeline;
  const x = (age) => Math.max(0, 100 - (100 * age) / spanMs);
  const curves = lines.map(([tone, measure]) => [tone, points.map(measure)]);
  const end = top ?? scaleFor(Math.max(0, ...curves.flatMap(([, values]) => values.map((value) => value ?? 0))));
  const picture = svg("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": true });
  picture.append(svg("path", { class: "grid", d: "M0,0H100M0,50H100" }));
  // Among several lines, one of only zeros would cover the others.
  for (const [tone, values] of curves.filter(([, values]) => curves.length === 1 || values.some(Boolean))) {
    const steps = values.map((value, at) => {
      if (value == null) return "";
      const point = `${values[at - 1] == null ? "M" : "L"}${x(points[at].endAge)},${100 - (100 * value) / end}`;
      // The oldest point of a line extends over its step, so that a single one can be seen.
      return values[at + 1] == null ? `${point}H${x(points[at].startAge)}` : point;
    });
    picture.append(svg("path", { class: tone, d: steps.join("") }));
  }
  const axis = (name, labels) => element("div", `axis ${name}`, ...labels.map((label) => element("span", "", label)));
  const ago = (share) => `${(share * spanMs) / MINUTE_MS} min ago`;
  const plot = element("div", "plot", axis("y", [end, end / 2, 0].map(format)), picture, axis("x", [ago(1), ago(0.5), "now"]));
  return element("section", "card", element("h2", "", title), ...figure, plot);
}

// The periods that the charts show. A point is two steps, since the newest may have just begun.
function timelineOf(history, windowMs) {
  const steps = 1 + Math.max(0, Math.ceil((history.covered_ms - history.newest_ms) / STEP_MS));
  const points = Array.from({ length: Math.min(steps, HOUR_MS / STEP_MS + 1) }, (_, step) => period(history, step, step + 2));
  const spanMs = [4, 10, 20, 40].map((minutes) => minutes * MINUTE_MS).find((ms) => ms >= history.covered_ms) ?? HOUR_MS;
  return { points, spanMs, headline: period(history, 0, windowMs / STEP_MS + 1), hour: period(history, 0, points.length) };
}

const figure = (text, caption) => [element("strong", "", text), element("small", "", caption)];

// A row of charts for each kind of traffic that the last hour had. Their figures cover the headline's window.
function charts(timeline, caption) {
  const { headline, hour } = timeline;
  const share = (title, measure) =>
    chart(timeline, title, [["good", measure]], percent, { top: 1, figure: figure(shown(measure(headline), percent), caption) });
  const volume = (title, tone, ...families) => chart(timeline, title, [[tone, (of) => of.perMinute(...families)]],
    perMinute, { figure: figure(count(headline.sum(...families)), caption) });
  const latency = (title, family) => {
    const [median, tail] = [0.5, 0.99].map((fraction) => shown(percentile(headline.members(family), fraction), time));
    const measure = (of) => percentile(of.members(family), 0.99);
    return chart(timeline, title, [["warn", measure]], time, { figure: figure(tail, `median ${median}, ${caption}`) });
  };
  return [
    ...(hour.sum("engine_hit_tokens", "engine_missed_tokens") ? [
      share("Hit rate", (of) => ratio(of.sum("engine_hit_tokens"), of.sum("engine_hit_tokens", "engine_missed_tokens"))),
      volume("Tokens loaded", "info", "engine_hit_tokens"),
      volume("Tokens computed", "warn", "engine_missed_tokens"),
    ] : []),
    ...(hour.sum("request_latency", "request_failures") ? [
      volume("Inference requests", "info", "request_latency", "request_failures"),
      volume("Failed requests", "bad", "request_failures"),
      latency("Request latency, p99", "request_latency"),
    ] : []),
    volume("Blocks read", "good", "block_hits"),
    volume("Cache operations", "info", "operation_latency"),
    latency("Cache latency, p99", "operation_latency"),
  ];
}

const toneOf = (index) => `series-${index % 6}`;

// A line for each service, in the colour that its name has in the table.
function serviceCharts(timeline, activity) {
  const requests = ["service_successes", "service_refusals", "service_failures"];
  const named = (families, name) => families.map((family) => `${family}:${name}`);
  const lines = (measure) => activity.map(({ name }, index) => [toneOf(index), (of) => measure(of, name)]);
  const volume = (title, ...families) =>
    chart(timeline, title, lines((of, name) => of.perMinute(...named(families, name))), perMinute);
  const meanMs = (of, name) => ratio(of.sum(`service_request_us:${name}`) / 1000, of.sum(...named(requests, name)));
  return timeline.hour.sum(...requests, "tasks_completed", "tasks_failed") ? [
    volume("Requests by service", ...requests),
    volume("Errors by service", "service_refusals", "service_failures"),
    chart(timeline, "Mean latency by service", lines(meanMs), time),
    volume("Tokens saved by service", "service_reused_tokens"),
    chart(timeline, "Tasks completed", [["good", (of) => of.perMinute("tasks_completed")]], perMinute),
    chart(timeline, "Tasks failed", [["bad", (of) => of.perMinute("tasks_failed")]], perMinute),
  ] : [];
}

// Whether one kind of traffic is working.
function summary(title, noun, { state, succeeded, failed, idle_s }) {
  const main = figure(count(succeeded + failed), noun);
  const lastUse = idle_s < STEP_MS / 1000 ? "in use now" : `last used ${Math.ceil(idle_s / 60)} min ago`;
  const detail = idle_s == null ? "No use recorded in the last hour" : `${count(succeeded)} succeeded, ${count(failed)} failed; ${lastUse}`;
  return element("section", "card", element("h2", "", title, badge(state)), element("div", "", ...main), element("p", "", detail));
}

function savings({ saved_gpu_seconds }) {
  const main = element("div", "", ...figure(seconds(saved_gpu_seconds), "an estimate"));
  const detail = element("p", "", "The loaded tokens, at each engine's measured pace");
  return element("section", "card", element("h2", "", "GPU seconds saved"), main, detail);
}

function drawRecent({ recent: [latest], history, nodes, activity, models }) {
  const caption = `last ${latest.window_s / 60} min`, timeline = timelineOf(history, latest.window_s * 1000);
  const missing = nodes.filter((node) => node.recent_operations == null).length;
  byId("window").textContent = `Last ${latest.window_s / 60} minutes${missing ? `, without ${missing} of ${nodes.length} nodes` : ""}`;
  byId("summary").replaceChildren(
    ...(knowsSavings(models) ? [savings(latest)] : []),
    summary("Engines", "requests", latest.engines),
    summary("Inference", "requests", latest.inference),
    ...(activity.length ? [summary("Services", "requests", latest.services), summary("Tasks", "ended", latest.tasks)] : []),
  );
  byId("charts").replaceChildren(...charts(timeline, caption));
  byId("service-charts").replaceChildren(...serviceCharts(timeline, activity));
}

function activityRow({ name, requests, errors, request_us, tokens_saved, tasks }, index) {
  const counts = ["open", "completed", "failed"].map((state) => shown(tasks?.[state], count));
  const latency = requests ? time(request_us / requests / 1000) : "–";
  return [element("b", toneOf(index), name), count(requests), count(errors), latency, ...counts, count(tokens_saved)];
}

// Fills a table, and hides its card if there are no rows.
function table(id, header, rows) {
  const row = (tag, cells) => element("tr", "", ...cells.map((cell) => element(tag, "", cell)));
  byId(id).replaceChildren(row("th", header), ...rows.map((cells) => row("td", cells)));
  byId(id).parentElement.hidden = !rows.length;
}

function nodeRow(node) {
  const host = node.stats?.tiers.find((tier) => tier.name === "host");
  const figures = host ? [usage(host.used_bytes, host.limit_bytes), shown(node.recent_operations, count)] : ["no data", ""];
  const owned = bar(node.slots_owned, SLOTS, count(node.slots_owned));
  return [node.label, badge(node.state), node.role, owned, count(node.slots_followed), ...figures];
}

// A client that does not know its pace has hits, but no seconds.
const knowsPace = ({ saved_gpu_seconds, hit_tokens }) => saved_gpu_seconds > 0 || !hit_tokens;
const knowsSavings = (models) => models.some((row) => row.saved_gpu_seconds > 0) || (models.length > 0 && models.every(knowsPace));

function modelRow(row) {
  const { model, service, saved_gpu_seconds, hit_tokens: hit, missed_tokens: missed } = row;
  const hitRate = bar(hit, hit + missed, shown(ratio(hit, hit + missed), percent));
  return [model, service, knowsPace(row) ? seconds(saved_gpu_seconds) : "–", hitRate, count(hit), count(missed)];
}

function engineRow({ name, state, model, version, client_version, ranks, transport, tokens, last_seen_ms }) {
  const versions = element("small", "", `${version}, client ${client_version}`);
  const counts = [tokens.loaded, tokens.computed, tokens.saved].map((value) => shown(value, count));
  return [name, badge(state), model, versions, count(ranks), transport ?? "–", ...counts, `${count(last_seen_ms / 1000)} s ago`];
}

function missRow({ model, service, reason, tokens, last_used_s, advice }, all) {
  const total = all.reduce((sum, row) => sum + (row.model === model && row.service === service ? row.tokens : 0), 0);
  const age = last_used_s == null ? "" : `, last used ${count(last_used_s)} s before`;
  return [model, service, reason.replace("_", " ") + age, bar(tokens, total, count(tokens)), element("small", "", advice)];
}

function finding({ code, is_problem, node, detail, advice }) {
  const label = element("span", `badge ${is_problem ? "bad" : "info"}`, code);
  return element("li", "", label, node ? `${node}: ${detail}` : detail, element("small", "", advice));
}

// A share group's row has all its names, and any of them clears it.
function clearButton({ name }) {
  const button = element("button", "", "Clear cache");
  button.addEventListener("click", async () => {
    if (!confirm(`Drop the blocks and cached responses of ${name}? Stored work stays.`)) return;
    const service = encodeURIComponent(name.split(", ")[0]);
    const request = send(`v1/services/${service}/clear/computed`, "POST").then((response) => response.json());
    const { detail } = await request.catch((error) => ({ detail: error.message }));
    byId("cleared").textContent = detail ?? `Cleared the cache of ${name}.`;
  });
  return button;
}

function draw(overview) {
  const { cluster, models, engines, nodes, tiers, services, activity, servers, misses, curve, jobs, findings } = overview;
  byId("cluster").textContent = cluster == null ? "standalone node" : `cluster ${cluster}`;
  drawRecent(overview);
  table("models", ["Model", "Service", "GPU seconds saved", "Hit rate", "Tokens loaded", "Computed"], models.map(modelRow));
  table("engines", ["Engine", "State", "Model", "Versions", "Ranks", "Transport", "Tokens loaded", "Computed", "Saved", "Last seen"],
    engines.map(engineRow));
  table("misses", ["Model", "Service", "Reason", "Missed tokens", "What to change"], misses.map((row) => missRow(row, misses)));
  table("curve", ["Tier", "Capacity", "Of the present", "Hit rate", "Evicted after"], curve.map((point) => [
    point.tier, bytes(point.bytes), `${point.percent} %`, bar(point.hit_rate, 1, percent(point.hit_rate)),
    shown(point.eviction_age_s, (age) => `${count(age)} s`),
  ]));
  table("servers", ["Server", "State", "Active", "Pending tokens", "Requests", "Cached by any tier"], servers.map((server) => [
    server.name + (server.prefill ? " (prefill)" : ""), badge(server.state), count(server.active), count(server.pending_tokens),
    count(server.requests), bar(server.cached_tokens, server.prompt_tokens, percent(server.cached_tokens / (server.prompt_tokens || 1))),
  ]));
  const columns = ["Service", "Requests", "Errors", "Mean latency", "Open tasks", "Completed", "Failed", "Tokens saved"];
  table("activity", columns, activity.map(activityRow));
  byId("findings").replaceChildren(...findings.map(finding));
  byId("findings").parentElement.hidden = !findings.length;
  table("nodes", ["Node", "State", "Role", "Slots owned", "Replicated", "Host memory", "Recent operations"], nodes.map(nodeRow));
  table("tiers", ["Tier", "Used", "Blocks"], tiers.map((tier) => [tier.name, usage(tier.used_bytes, tier.limit_bytes), count(tier.blocks)]));
  table("services", ["Service", "Host memory", "Quota", "Blocks", ""], services.map((service) => [
    service.name, bytes(service.used_bytes), shown(service.quota_bytes, bytes), count(service.blocks), clearButton(service),
  ]));
  table("gpus", ["Node", "GPU", "State", "Used", "Hits"], nodes.flatMap((node) => (node.stats?.gpus ?? []).map((gpu) => [
    node.label, gpu.name, badge(gpu.status), usage(gpu.used_bytes, gpu.limit_bytes), count(gpu.hits),
  ])));
  table("jobs", ["Job", "Node", "State", "Slots", "Detail"], jobs.slice(0, JOBS_MAX).map((job) => [
    `${job.kind} ${job.id}`, nodes.find((node) => node.node_id === job.node_id)?.label ?? job.node_id ?? "all",
    badge(job.state), bar(job.done, job.total, `${count(job.done)} of ${count(job.total)}`), job.reason,
  ]));
  setStatus(...overallStatus(overview));
}

// The tone and text of the page's badge. It must not be green above failing traffic.
function overallStatus({ findings, recent: [latest] }) {
  const problems = findings.filter((found) => found.is_problem).length;
  if (problems) return ["bad", `Problems: ${problems}`];
  for (const [state, tone] of [["failing", "bad"], ["degraded", "warn"]]) {
    const kinds = ["engines", "inference", "services", "tasks"].filter((kind) => latest[kind].state === state);
    if (kinds.length) return [tone, `Failures in ${kinds.join(", ")}`];
  }
  return ["good", "No problems"];
}

function setStatus(tone, text) {
  byId("status").className = `badge ${tone}`;
  byId("status").textContent = text;
}

function askForToken(reason) {
  setStatus("warn", "Token needed");
  byId("refusal").textContent = reason;
  byId("data").hidden = true;
  byId("login").hidden = false;
  byId("token").focus();
}

function send(path, method = "GET") {
  const headers = token ? { authorization: `Bearer ${token}` } : {};
  return fetch(path, { method, headers, cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) });
}

async function poll() {
  try {
    const response = await send("v1/overview");
    const body = await response.json();
    // Polling stops, because the node limits failed attempts.
    if ([401, 403].includes(response.status)) return askForToken(token ? body.detail : "It needs the scope admin:read, and is not saved.");
    if (!response.ok) throw new Error(body.detail);
    draw(body);
    // Every node sends its history for each request.
    refreshMs = Math.max(REFRESH_MS, REFRESH_MS_PER_NODE * body.nodes.length);
    byId("data").hidden = false;
    byId("data").className = "";
  } catch (error) {
    setStatus("bad", `No data: ${error.message}`);
    byId("data").className = "stale";
  }
  setTimeout(poll, refreshMs);
}

byId("find").addEventListener("submit", async (event) => {
  event.preventDefault();
  const query = new URLSearchParams({ key: byId("block").value.trim(), kind: "block" });
  const request = send(`v1/policy/explain?${query}`).then((response) => response.json());
  const { chain = [], detail = "" } = await request.catch((error) => ({ detail: error.message }));
  byId("not-found").textContent = detail;
  table("chain", ["Node", "Id", "Blocks"], chain.map(({ node, node_id, blocks }) => [
    node, node_id, bar(blocks, chain[0].blocks, `${count(blocks)} of ${count(chain[0].blocks)}`),
  ]));
});

byId("login").addEventListener("submit", (event) => {
  event.preventDefault();
  token = byId("token").value.trim();
  byId("token").value = "";
  if (!/^[!-~]+$/.test(token)) return askForToken("A token has only ASCII letters, digits and punctuation.");
  byId("login").hidden = true;
  poll();
});
poll();
