// Polls the cluster's overview and draws it. Text enters the page only as text nodes.
"use strict";

const REFRESH_MS = 2000, TIMEOUT_MS = 10000, HISTORY_MAX = 60, JOBS_MAX = 8, SLOTS = 16384;
const samples = [];
let token = "", earlier = new Map();

const byId = (id) => document.getElementById(id);
const count = (value) => Math.round(value).toLocaleString("en");
const percent = (value) => `${(value * 100).toFixed(1)} %`;
const rate = (value) => `${value < 100 ? value.toFixed(1) : count(value)} /s`;
const time = (ms) => (ms >= 1000 ? `${(ms / 1000).toFixed(2)} s` : `${ms.toFixed(ms < 1 ? 2 : 1)} ms`);
const shown = (value, format) => (value == null ? "–" : format(value));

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
const TONES = { up: "good", ready: "good", done: "good", down: "bad", lost: "bad", failed: "bad", running: "info" };
const badge = (state) => element("span", `badge ${TONES[state] ?? "warn"}`, state);

// Interpolates within the bucket. In the last one, which has no real bound, the result is its start.
function percentile(histogram, fraction) {
  const buckets = [...histogram].sort((one, other) => one[0] - other[0]);
  const rank = (buckets.pop()?.[1] ?? 0) * fraction;
  let start = 0, below = 0;
  for (const [end, within] of buckets) {
    if (within >= rank && within > below) return start + ((end - start) * (rank - below)) / (within - below);
    [start, below] = [end, within];
  }
  return rank ? start : null;
}

// What these nodes did since the last sample. A node that is new or has restarted is measured from its start.
function rates(nodes) {
  const pairs = nodes.filter((node) => node.stats).map(({ stats }) => [stats, earlier.get(stats.boot_id)]);
  const sum = (name) => pairs.reduce((total, [now, then]) => total + now.counters[name] - (then?.counters[name] ?? 0), 0);
  const traffic = (hits, misses, latency) => {
    const histogram = new Map();
    let perSecond = 0;
    for (const [now, then] of pairs) {
      let total = 0;
      for (const [bound, within] of Object.entries(now.counters[latency])) {
        const added = within - (then?.counters[latency][bound] ?? 0);
        histogram.set(bound / 1000, (histogram.get(bound / 1000) ?? 0) + added);
        total = Math.max(total, added);
      }
      perSecond += (total * 1000) / Math.max(1, now.uptime_ms - (then?.uptime_ms ?? 0));
    }
    const hitRate = hits + misses ? hits / (hits + misses) : null;
    return { hitRate, perSecond, p50: percentile(histogram, 0.5), p99: percentile(histogram, 0.99) };
  };
  return {
    requests: traffic(sum("request_hits"), sum("request_misses"), "request_latency"),
    blocks: traffic(sum("block_hits"), Math.max(sum("blocks_not_found"), sum("blocks_written")), "operation_latency"),
  };
}

// What each business service did since the last sample. One that is new or has restarted is measured from its node's start.
function serviceRates(nodes, activity) {
  return new Map(activity.map(({ name, tasks }) => {
    const sum = { requests: 0, errors: 0, request_us: 0, tokens_saved: 0 };
    for (const { stats } of nodes.filter((node) => node.stats)) {
      const before = earlier.get(stats.boot_id), seconds = Math.max(1, stats.uptime_ms - (before?.uptime_ms ?? 0)) / 1000;
      const [now, then] = [stats, before].map((of) => of?.activity?.find((service) => service.name === name) ?? {});
      for (const field in sum) sum[field] += Math.max(0, (now[field] ?? 0) - (then[field] ?? 0)) / seconds;
    }
    return [name, { ...sum, latency: sum.requests ? sum.request_us / sum.requests / 1000 : null, open: tasks?.open }];
  }));
}

// The next of 1, 2, 4, 10, 20, 40 and so on, so that half of it is round too.
function scaleFor(peak) {
  const power = 10 ** Math.floor(Math.log10(peak || 1));
  return power * [1, 2, 4, 10].find((factor) => factor * power >= peak);
}

// A card with a line for each tone in `lines`. `top` is the end of its scale, by default just above the highest value.
function chart(title, lines, format, { top, latest, caption = "" } = {}) {
  const svg = (tag, attributes) => {
    const made = document.createElementNS("http://www.w3.org/2000/svg", tag);
    for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
    return made;
  };
  const end = top ?? scaleFor(Math.max(0, ...lines.flatMap(([, values]) => values.map((value) => value ?? 0))));
  const now = samples.at(-1).at, span = Math.max(REFRESH_MS, now - samples[0].at);
  const picture = svg("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": true });
  picture.append(svg("path", { class: "grid", d: "M0,0H100M0,50H100" }));
  for (const [tone, values] of lines) {
    const steps = values.map((value, at) => {
      const point = `${100 - (100 * (now - samples[at].at)) / span},${100 - (100 * value) / end}`;
      return value == null ? "" : `${values[at - 1] == null ? `M${point}` : ""}L${point}`;
    });
    picture.append(svg("path", { class: tone, d: steps.join("") }));
  }
  const axis = (name, labels) => element("div", `axis ${name}`, ...labels.map((label) => element("span", "", label)));
  const ago = (share) => `${Math.round((share * span) / 1000)} s ago`;
  const plot = element("div", "plot", axis("y", [end, end / 2, 0].map(format)), picture, axis("x", [ago(1), ago(0.5), "now"]));
  const figure = latest === undefined ? [] : [element("strong", "", shown(latest, format)), element("small", "", caption)];
  return element("section", "card", element("h2", "", title), ...figure, plot);
}

function charts(kind, hits, throughput, latency) {
  const last = samples.at(-1)[kind];
  const of = (title, tone, name, format, options) =>
    chart(title, [[tone, samples.map((sample) => sample[kind][name])]], format, { latest: last[name], ...options });
  return [
    of(hits, "good", "hitRate", percent, { top: 1 }),
    of(throughput, "info", "perSecond", rate),
    of(latency, "warn", "p99", time, { caption: `median ${shown(last.p50, time)}` }),
  ];
}

const toneOf = (index) => `series-${index % 6}`;

// A line for each service, in the colour that its name has in the table.
function serviceCharts(activity) {
  const lines = (field) => activity.map(({ name }, index) => [toneOf(index), samples.map((sample) => sample.services.get(name)?.[field])]);
  return activity.length ? [
    chart("Requests by service", lines("requests"), rate),
    chart("Errors by service", lines("errors"), rate),
    chart("Mean latency by service", lines("latency"), time),
    chart("Open tasks by service", lines("open"), (value) => value.toLocaleString("en")),
    chart("Tokens saved by service", lines("tokens_saved"), rate),
  ] : [];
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
  const figures = host ? [usage(host.used_bytes, host.limit_bytes), rate(rates([node]).blocks.perSecond)] : ["no data", ""];
  const owned = bar(node.slots_owned, SLOTS, count(node.slots_owned));
  return [node.label, badge(node.state), node.role, owned, count(node.slots_followed), ...figures];
}

// The tokens that engines looked up since the nodes started.
function modelRows(nodes) {
  const sums = new Map();
  for (const { model, service, hit_tokens, missed_tokens } of nodes.flatMap((node) => node.stats?.models ?? [])) {
    const key = `${service} ${model}`, [, , hit = 0, missed = 0] = sums.get(key) ?? [];
    sums.set(key, [model, service, hit + hit_tokens, missed + missed_tokens]);
  }
  return [...sums.values()].map(([model, service, hit, missed]) => [
    model, service, bar(hit, hit + missed, percent(hit / (hit + missed || 1))), count(hit), count(missed),
  ]);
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

function draw({ cluster, nodes, tiers, services, activity, servers, misses, curve, jobs, findings }) {
  samples.push({ at: performance.now(), ...rates(nodes), services: serviceRates(nodes, activity) });
  if (samples.length > HISTORY_MAX) samples.shift();
  byId("cluster").textContent = cluster == null ? "standalone node" : `cluster ${cluster}`;
  const models = modelRows(nodes);
  const hasOnlyEngines = models.length && samples.every((sample) => !sample.requests.perSecond);
  table("models", ["Model", "Service", "Hit rate", "Hit tokens", "Missed tokens"], models);
  table("misses", ["Model", "Service", "Reason", "Missed tokens", "What to change"], misses.map((row) => missRow(row, misses)));
  table("curve", ["Tier", "Capacity", "Of the present", "Hit rate", "Evicted after"], curve.map((point) => [
    point.tier, bytes(point.bytes), `${point.percent} %`, bar(point.hit_rate, 1, percent(point.hit_rate)),
    shown(point.eviction_age_s, (seconds) => `${count(seconds)} s`),
  ]));
  table("servers", ["Server", "State", "Active", "Pending tokens", "Requests", "Hit rate"], servers.map((server) => [
    server.name + (server.prefill ? " (prefill)" : ""), badge(server.state), count(server.active), count(server.pending_tokens),
    count(server.requests), bar(server.cached_tokens, server.prompt_tokens, percent(server.cached_tokens / (server.prompt_tokens || 1))),
  ]));
  const columns = ["Service", "Requests", "Errors", "Mean latency", "Open tasks", "Completed", "Failed", "Tokens saved"];
  table("activity", columns, activity.map(activityRow));
  byId("charts").replaceChildren(
    ...(hasOnlyEngines ? [] : charts("requests", "Request hit rate", "Inference requests", "Request latency, p99")),
    ...charts("blocks", "Block hit rate", "Cache operations", "Cache latency, p99"),
    ...serviceCharts(activity),
  );
  byId("findings").replaceChildren(...findings.map(finding));
  byId("findings").parentElement.hidden = !findings.length;
  table("nodes", ["Node", "State", "Role", "Slots owned", "Replicated", "Host memory", "Operations"], nodes.map(nodeRow));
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
  earlier = new Map(nodes.filter((node) => node.stats).map(({ stats }) => [stats.boot_id, stats]));
  const problems = findings.filter((found) => found.is_problem).length;
  setStatus(problems ? "bad" : "good", problems ? `Problems: ${problems}` : "No problems");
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
    byId("data").hidden = false;
    byId("data").className = "";
  } catch (error) {
    setStatus("bad", `No data: ${error.message}`);
    byId("data").className = "stale";
  }
  setTimeout(poll, REFRESH_MS);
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
