// Orders, corrects and lists BUL's documents. Text enters the page only as text nodes, or in the sandboxed preview.
// The address names the open document, and the tab's storage has what is typed but not saved, so a reload loses neither.
"use strict";

// Relative, so that the page also works below a proxy's path.
const BUL = "." + {prefix}, POLL_MS = 1500, ATTEMPTS_MAX = 10;
const byId = (id) => document.getElementById(id);
const make = (tag, properties) => Object.assign(document.createElement(tag), properties);
// As the node chooses the language of errors: the first of the two that the browser lists.
const isSpanish = navigator.languages.find((tag) => /^e[ns]\b/.test(tag))?.startsWith("es") ?? false;
const local = (english, spanish) => (isSpanish ? spanish : english);
const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const STATES = {
  queued: local("Waiting", "En espera"),
  processing: local("Writing", "Escribiendo"),
  failed: local("Failed", "Fallido"),
  cancelled: local("Cancelled", "Cancelado"),
};
const UNSAVED = local("Not saved yet.", "Aún sin guardar.");
// The code pages in which Excel saves a plain CSV.
const ENCODINGS = {
  "windows-1252": local("Western European", "Europa occidental"),
  "windows-1250": local("Central European", "Europa central"),
  "windows-1251": local("Cyrillic", "Cirílico"),
  "windows-1253": local("Greek", "Griego"),
  "windows-1254": local("Turkish", "Turco"),
  "windows-1255": local("Hebrew", "Hebreo"),
  "windows-1256": local("Arabic", "Árabe"),
  "windows-1257": local("Baltic", "Báltico"),
  "windows-1258": local("Vietnamese", "Vietnamita"),
  "windows-874": local("Thai", "Tailandés"),
  macintosh: "Macintosh",
  gbk: local("Simplified Chinese", "Chino simplificado"),
  big5: local("Traditional Chinese", "Chino tradicional"),
  shift_jis: local("Japanese", "Japonés"),
  "euc-kr": local("Korean", "Coreano"),
};
// The open document: its `id`, and its `saved` text once it is written.
let opened = {};
let bearer = "";
let listPage = 1;

function say(text) {
  byId("status").textContent = text;
}

function warn(warnings) {
  byId("warnings").replaceChildren(...warnings.map((text) => make("li", { textContent: text })));
}

function fail({ code, detail, hint }) {
  throw new Error(hint ? `${detail} (${hint})` : detail, { cause: code });
}

const unreachable = () => Response.json({ detail: local("The node does not respond.", "El nodo no responde.") }, { status: 503 });

function askForToken() {
  byId("login").hidden = false;
  return new Promise((resolve) => byId("login").addEventListener("submit", resolve, { once: true }));
}

// A request waits for a token if it needs one, and reads are repeated while the service is busy. Every order asks for a new draft.
async function call(path, method = "GET", content = undefined, charset = "utf-8") {
  const isFile = content instanceof File;
  const body = isFile ? content : JSON.stringify(content);
  const headers = { "cache-control": "no-cache", "content-type": isFile ? `text/plain; charset=${charset}` : "application/json" };
  for (let attempt = 1; ; attempt++) {
    const sent = bearer;
    if (sent) headers.authorization = `Bearer ${sent}`;
    const response = await fetch(BUL + path, { method, headers, body }).catch(unreachable);
    if (response.ok) return response;
    const problem = await response.json().catch(() => ({ detail: `HTTP ${response.status}` }));
    if ([401, 403].includes(response.status)) {
      if (sent) say(problem.detail);
      if (sent === bearer) await askForToken();
    } else if (method === "GET" && [429, 502, 503].includes(response.status) && attempt < ATTEMPTS_MAX) {
      await pause(1000 * (Number(response.headers.get("retry-after")) || 2));
    } else {
      fail(problem);
    }
  }
}

const json = async (...request) => (await call(...request)).json();

// Several headers arrive as one, joined by commas.
const warningsOf = (response) => response.headers.get("x-warning")?.split(/(?<=\.), /).map(decodeURIComponent) ?? [];

// Fetches a document in a format, and lists the file's warnings.
async function file(own, format) {
  const language = byId("locale").value;
  const response = await call(`/task/${own.id}/download?${new URLSearchParams({ format, ...(language && { language }) })}`);
  if (own === opened) warn(warningsOf(response));
  return response;
}

async function showPreview(own) {
  const page = await (await file(own, "html")).text();
  if (own === opened) byId("preview").srcdoc = page;
}

async function write() {
  const { task_id } = await json("/documents/generate", "POST", { query: byId("query").value, document_type: byId("type").value });
  location.hash = task_id;
  await listDocuments(1);
}

// Follows the document that the address names, until it has ended or another is opened.
async function follow() {
  const own = { id: encodeURIComponent(location.hash.slice(1)) };
  opened = own;
  byId("result").hidden = true;
  byId("cancel").hidden = true;
  warn([]);
  say("");
  for (; own.id && own === opened; await pause(POLL_MS)) {
    const task = await json(`/tasks/${own.id}`);
    if (own !== opened) return;
    const isOpen = ["queued", "processing"].includes(task.status);
    byId("cancel").hidden = !isOpen;
    warn(task.warnings);
    if (!isOpen) return Promise.all([showResult(own, task), listDocuments()]);
    say(`${STATES[task.status]}… ${Math.max(0, Math.round((Date.now() - Date.parse(task.created_at)) / 1000))} s`);
  }
}

async function showResult(own, { status, error, result, finish_reason, warnings }) {
  if (!result) fail(error ?? { detail: STATES[status] });
  byId("editor").value = result.content;
  // The editor has normalized the ends of its lines.
  own.saved = byId("editor").value;
  byId("editor").value = sessionStorage.getItem(own.id) ?? own.saved;
  byId("format").value = result.document_type === "presentation" ? "pptx" : "pdf";
  byId("preview").srcdoc = "";
  byId("result").hidden = false;
  await showPreview(own);
  const state = finish_reason !== "stop" && warnings.length ? local("Unfinished.", "Inacabado.") : local("Done.", "Listo.");
  if (own === opened) say(byId("editor").value === own.saved ? state : UNSAVED);
}

async function save() {
  const own = opened;
  const content = byId("editor").value;
  if (content === own.saved) return;
  await call(`/documents/${own.id}`, "PUT", { content });
  own.saved = content;
  if (sessionStorage.getItem(own.id) === content) sessionStorage.removeItem(own.id);
  await Promise.all([showPreview(own), listDocuments()]);
  if (own === opened && byId("editor").value === content) say(local("Saved.", "Guardado."));
}

async function download() {
  const own = opened;
  await save();
  const response = await file(own, byId("format").value);
  const name = decodeURIComponent(response.headers.get("content-disposition").split("UTF-8''")[1]);
  const link = make("a", { href: URL.createObjectURL(await response.blob()), download: name });
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), 60000);
}

async function cancel() {
  await call(`/tasks/${opened.id}?only_open=true`, "DELETE");
  await follow();
}

function row(title, note, remove) {
  const button = make("button", { className: "plain", textContent: local("Delete", "Borrar") });
  const question = local(`Delete “${title.textContent}”?`, `¿Borrar «${title.textContent}»?`);
  on(button, "click", async () => confirm(question) && remove());
  const item = make("li");
  item.append(title, make("small", { textContent: ` ${note}` }), button);
  return item;
}

function documentRow({ task_id, title, status, expires_at }) {
  const expiry = expires_at ? `${local("kept until", "se guarda hasta el")} ${new Date(expires_at).toLocaleDateString()}` : "";
  const note = STATES[status] ?? expiry;
  return row(make("a", { href: `#${task_id}`, textContent: title }), note, async () => {
    await call(`/tasks/${task_id}`, "DELETE");
    sessionStorage.removeItem(task_id);
    if (opened.id === task_id) location.hash = "";
    await listDocuments();
  });
}

async function listDocuments(page = listPage) {
  listPage = page;
  const q = byId("words").value.trim();
  const { tasks, results, pages = 1 } = await json(q ? `/search?${new URLSearchParams({ q, limit: 100 })}` : `/tasks?page=${page}`);
  byId("documents").replaceChildren(...(tasks ?? results).map(documentRow));
  byId("newer").hidden = page <= 1;
  byId("older").hidden = page >= pages;
}

async function listReferences() {
  const referenceRow = ({ name, content }) => row(make("b", { textContent: name }), content.slice(0, 80), async () => {
    await call(`/references/${encodeURIComponent(name)}`, "DELETE");
    await listReferences();
  });
  const { references } = await json("/references");
  byId("references").replaceChildren(...references.map(referenceRow));
}

// The first word with each letter that is not ASCII, since code pages share many of those.
function sample(text) {
  const seen = new Set();
  const hasNew = (word) => (word.match(/[^\0-\x7f]/gu) ?? []).filter((letter) => seen.size < seen.add(letter).size).length;
  return text.split(/[\s;,"]+/).filter(hasNew).join(" ").slice(0, 120);
}

// Shows some words of the file as each encoding reads it, and returns the one that the user chooses; nothing if the file is skipped.
async function askForEncoding(chosen, refusal) {
  const bytes = await chosen.arrayBuffer();
  const texts = new Set();
  const options = Object.entries(ENCODINGS).flatMap(([value, name]) => {
    const text = new TextDecoder(value).decode(bytes);
    const isNew = texts.size < texts.add(text).size && !text.includes("\ufffd");
    return isNew ? [make("option", { value, textContent: `${sample(text)} (${name})` })] : [];
  });
  byId("encoding").replaceChildren(make("option", { value: "" }), ...options);
  byId("refusal").textContent = refusal;
  byId("recode").hidden = false;
  const { submitter } = await new Promise((resolve) => byId("recode").addEventListener("submit", resolve, { once: true }));
  byId("recode").hidden = true;
  return submitter === byId("skip") ? "" : byId("encoding").value;
}

async function upload() {
  const files = [...byId("upload").files];
  byId("upload").value = "";
  for (const chosen of files) {
    const put = (charset) => call(`/references/${encodeURIComponent(chosen.name)}`, "PUT", chosen, charset);
    await put().catch(async (error) => {
      if (error.cause !== "invalid_utf8") throw error;
      const charset = await askForEncoding(chosen, error.message);
      if (charset) await put(charset);
    });
    await listReferences();
  }
}

function report(error) {
  say(error.message);
  byId("status").scrollIntoView({ block: "nearest" });
}

// The control is disabled while its action runs.
function on(element, type, action) {
  element.addEventListener(type, async (event) => {
    const control = event.submitter ?? element;
    event.preventDefault();
    control.disabled = true;
    await action().catch(report);
    control.disabled = false;
  });
}

on(byId("login"), "submit", async () => {
  bearer = byId("token").value;
  byId("login").hidden = true;
});
on(byId("order"), "submit", write);
on(byId("cancel"), "click", cancel);
on(byId("save"), "click", save);
on(byId("download"), "click", download);
on(byId("search"), "submit", () => listDocuments(1));
on(byId("newer"), "click", () => listDocuments(listPage - 1));
on(byId("older"), "click", () => listDocuments(listPage + 1));
on(byId("upload"), "change", upload);
byId("recode").addEventListener("submit", (event) => event.preventDefault());
byId("query").addEventListener("input", () => sessionStorage.setItem("query", byId("query").value));
byId("editor").addEventListener("input", () => {
  say(UNSAVED);
  sessionStorage.setItem(opened.id, byId("editor").value);
});
addEventListener("hashchange", () => follow().catch(report));

if (isSpanish) {
  document.documentElement.lang = "es";
  for (const element of document.querySelectorAll("[data-es]")) element.textContent = element.dataset.es;
}
byId("query").value = sessionStorage.getItem("query") ?? "";
// One request first, because the node limits attempts with a wrong token.
listReferences().then(() => Promise.all([follow(), listDocuments()])).catch(report);
