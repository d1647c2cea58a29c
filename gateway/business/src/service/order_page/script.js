// Orders a document from BUL, follows its task, and shows the result. Text enters the page only as text nodes, or in the sandboxed preview.
"use strict";

// Relative, so that the page also works below a proxy's path.
const BUL = "." + {prefix}, POLL_MS = 1500, ATTEMPTS_MAX = 10;
const byId = (id) => document.getElementById(id);
const isSpanish = navigator.language.startsWith("es");
const local = (english, spanish) => (isSpanish ? spanish : english);
const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
let task = "";

if (isSpanish) {
  document.documentElement.lang = "es";
  for (const element of document.querySelectorAll("[data-es]")) element.textContent = element.dataset.es;
}

// Reads are repeated while the service is busy. Every order asks for a new draft.
async function call(path, order) {
  const token = byId("token").value, headers = { "cache-control": "no-cache", ...(token && { authorization: `Bearer ${token}` }) };
  const options = order ? { method: "POST", headers: { ...headers, "content-type": "application/json" }, body: JSON.stringify(order) } : { headers };
  for (let attempt = 1; ; attempt++) {
    const response = await fetch(BUL + path, options);
    if (response.ok) return response;
    if (!order && [429, 502, 503].includes(response.status) && attempt < ATTEMPTS_MAX) {
      await pause(1000 * (Number(response.headers.get("retry-after")) || 2));
      continue;
    }
    if ([401, 403].includes(response.status)) byId("login").hidden = false;
    fail(await response.json().catch(() => ({ detail: `HTTP ${response.status}` })));
  }
}

function fail({ detail, hint }) {
  throw new Error(hint ? `${detail} (${hint})` : detail);
}

// Fetches the document in a format, and lists the file's warnings. Several headers arrive as one, joined by commas.
async function file(format) {
  const response = await call(`/task/${task}/download?format=${format}`);
  const warnings = response.headers.get("x-warning")?.split(/(?<=\.), /) ?? [];
  byId("warnings").replaceChildren(...warnings.map((text) => Object.assign(document.createElement("li"), { textContent: decodeURIComponent(text) })));
  return response;
}

async function write() {
  byId("result").hidden = true;
  byId("warnings").replaceChildren();
  const order = { query: byId("query").value, document_type: byId("type").value };
  ({ task_id: task } = await (await call("/documents/generate", order)).json());
  for (const began = Date.now(); ; await pause(POLL_MS)) {
    const { status, error, finish_reason } = await (await call(`/task/${task}/status`)).json();
    if (status === "failed" || status === "cancelled") fail(error ?? { detail: status });
    if (status === "completed") {
      byId("preview").srcdoc = await (await file("html")).text();
      byId("format").value = order.document_type === "presentation" ? "pptx" : "pdf";
      byId("result").hidden = false;
      byId("status").textContent = finish_reason === "stop" ? local("Done.", "Listo.") : local("Unfinished.", "Inacabado.");
      return;
    }
    const state = status === "queued" ? local("Waiting", "En espera") : local("Writing", "Escribiendo");
    byId("status").textContent = `${state}… ${Math.round((Date.now() - began) / 1000)} s`;
  }
}

async function download() {
  const response = await file(byId("format").value);
  const name = decodeURIComponent(response.headers.get("content-disposition").split("UTF-8''")[1]);
  const link = Object.assign(document.createElement("a"), { href: URL.createObjectURL(await response.blob()), download: name });
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), 60000);
}

const handler = (button, action) => async (event) => {
  event.preventDefault();
  byId(button).disabled = true;
  await action().catch((error) => (byId("status").textContent = error.message));
  byId(button).disabled = false;
};
byId("order").addEventListener("submit", handler("write", write));
byId("download").addEventListener("click", handler("download", download));
