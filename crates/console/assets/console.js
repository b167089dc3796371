// The console's behaviour: sign-in, live updates, dialogs, uploads, and the cursor of graphs. The server renders all content,
// and pages can be read without this script.

const MAX_LOG_LINES = 5000;
// The server sends a heartbeat every 4 s.
const MAX_SILENCE_MS = 12000;
const RECONNECT_DELAY_MS = 1000;
const TYPING_DELAY_MS = 150;

const main = document.querySelector("main");

// Merges new content into an element, and keeps the text that the user has typed or revealed.
function merge(element, content) {
  const isOfUser = (name, node) => name === "open" || (name === "value" && node.matches("input:not([type=hidden])"));
  const callbacks = {
    beforeAttributeUpdated: (name, node) => !isOfUser(name, node),
    beforeNodeMorphed: (node) => node.nodeName !== "TEXTAREA",
  };
  Idiomorph.morph(element, content, { callbacks });
}

// Sign-in

async function signIn(key) {
  // A link from another site arrives without the cookie, but a request from this page has it.
  const isSignedIn = async () => (await fetch(location.pathname, { method: "HEAD" })).status !== 401;
  const form = document.getElementById("sign-in");
  if (key && "needsClick" in form.dataset) {
    form.elements.key.value = key;
    form.querySelector("button").focus();
    return;
  }
  if (key) await fetch("/sign-in", { method: "POST", body: new URLSearchParams({ key }), redirect: "manual" });
  if (await isSignedIn()) location.replace(location.href);
  else if (key) document.getElementById("refused").hidden = false;
}

// Live updates

function appendLines(log, lines) {
  const followsEnd = log.scrollHeight - log.scrollTop - log.clientHeight < 40;
  if (lines.dataset.append === "replace") log.replaceChildren();
  log.append(...lines.children);
  for (let excess = log.childElementCount - MAX_LOG_LINES; excess > 0; excess--) log.firstElementChild.remove();
  if (followsEnd) log.scrollTop = log.scrollHeight;
}

function applyUpdate(html) {
  const template = document.createElement("template");
  template.innerHTML = html;
  const region = template.content.firstElementChild;
  const current = document.getElementById(region.id);
  if (current && "append" in region.dataset) appendLines(current, region);
  else if (current) merge(current, region);
  const { reloadAfter } = main.dataset;
  if (reloadAfter && region.id === "banner" && !current.querySelector(reloadAfter)) location.reload();
}

function showDisconnected() {
  const message = document.createElement("p");
  message.className = "banner bad offline";
  // Only the shared console uses HTTPS.
  const advice = location.protocol === "https:" ? "If you were signed out, reload the page." : "Is clusterctl console still running?";
  message.textContent = `The console does not answer. ${advice}`;
  (document.getElementById("banner") ?? document.getElementById("content"))?.replaceChildren(message);
  document.getElementById("connection")?.replaceChildren();
}

function keepLive() {
  let socket = null;
  // A hidden tab needs no updates, except that it must not miss log lines.
  const isNeeded = () => !document.hidden || "logs" in main.dataset;
  function update() {
    if (isNeeded() && !socket) {
      const opened = (socket = new WebSocket(location.href.replace(/^http/, "ws")));
      let silence = setTimeout(() => opened.onclose(), MAX_SILENCE_MS);
      opened.onmessage = (event) => {
        clearTimeout(silence);
        silence = setTimeout(opened.onclose, MAX_SILENCE_MS);
        if (event.data) applyUpdate(event.data);
      };
      opened.onclose = () => {
        if (socket !== opened) return;
        opened.close();
        socket = null;
        setTimeout(() => (socket?.readyState === WebSocket.OPEN ? null : showDisconnected()), 2 * RECONNECT_DELAY_MS);
        setTimeout(update, RECONNECT_DELAY_MS);
      };
    } else if (!isNeeded() && socket) {
      socket.close();
      socket = null;
    }
  }
  document.addEventListener("visibilitychange", update);
  update();
}

// Dialogs. A link with `data-dialog` leads to a page whose `#dialog-content` is shown in a dialog instead. A form with
// `data-reload` loads that content again while the user types.

const dialog = document.createElement("dialog");
let latestLoad = 0;

// Returns null if a later load has started meanwhile.
async function loadDialogContent(url, body) {
  const load = ++latestLoad;
  const html = await fetch(url, body && { method: "POST", body }).then((response) => response.text(), showDisconnected);
  if (load !== latestLoad || !html) return null;
  const content = new DOMParser().parseFromString(html, "text/html").getElementById("dialog-content");
  content?.querySelector("noscript")?.remove();
  if (!content) location.assign(body ? location.href : url);
  return content;
}

async function openDialog(url) {
  if (main.querySelector("#dialog-content")) return location.assign(url);
  document.body.classList.add("busy");
  const content = await loadDialogContent(url);
  document.body.classList.remove("busy");
  if (!content) return;
  dialog.setAttribute("aria-label", content.querySelector("h1").textContent);
  dialog.replaceChildren(content);
  if (!dialog.open) dialog.showModal();
  const field = dialog.querySelector("[autofocus]") ?? dialog.querySelector("input:not([type=hidden])");
  field?.focus();
  field?.select();
}

async function reloadForm(form) {
  const fields = new URLSearchParams(new FormData(form));
  // A form that can have a password keeps it out of the address.
  const content = await (form.method === "post" ? loadDialogContent(form.action, fields) : loadDialogContent(`${form.action}?${fields}`));
  if (content && form.isConnected) merge(form.closest("#dialog-content"), content);
}

let typingTimer;
document.addEventListener("input", ({ target }) => {
  const form = target.closest("form[data-reload]");
  if (!form) return;
  // The button belongs to the previous value until the new forecast has arrived.
  latestLoad++;
  form.parentElement.querySelector("form.body > button")?.setAttribute("disabled", "");
  clearTimeout(typingTimer);
  typingTimer = setTimeout(() => reloadForm(form), TYPING_DELAY_MS);
});

document.addEventListener("submit", async (event) => {
  const form = event.target;
  if (!form.matches("[data-reload]")) return;
  event.preventDefault();
  clearTimeout(typingTimer);
  await reloadForm(form);
  const next = form.parentElement.querySelector(".results a, form.body > button");
  if (next?.matches("a")) next.click();
  else next?.focus();
});

document.addEventListener("click", async (event) => {
  const element = event.target.closest("[data-dialog], [data-close], [data-copy]");
  if (event.target === dialog || (dialog.open && element?.matches("[data-close]"))) {
    event.preventDefault();
    dialog.close();
  } else if (element?.matches("[data-dialog]") && !event.ctrlKey && !event.metaKey && !event.shiftKey) {
    event.preventDefault();
    await openDialog(element.href);
  } else if (element?.matches("[data-copy]")) {
    await navigator.clipboard.writeText(element.previousElementSibling.textContent);
    element.classList.add("copied");
    setTimeout(() => element.classList.remove("copied"), 1000);
  }
});

document.addEventListener("keydown", (event) => {
  const results = [...document.querySelectorAll("#dialog-content [type=search], #dialog-content .results a")];
  const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
  if (step && results.includes(event.target)) {
    event.preventDefault();
    results[results.indexOf(event.target) + step]?.focus();
  } else if (event.key === "/" && !event.target.closest("input, textarea, select")) {
    event.preventDefault();
    document.querySelector("a.find")?.click();
  }
});

// Uploads. The server needs the size of a file in advance, so the file itself is the body of the request.

function send(url, file, onProgress) {
  return new Promise((resolve) => {
    const request = new XMLHttpRequest();
    request.upload.onprogress = onProgress;
    request.onloadend = () => resolve(request);
    request.open("POST", url);
    request.send(file);
  });
}

async function upload(button, files) {
  const status = document.getElementById("upload-status");
  const show = (tone, text) => Object.assign(status, { hidden: false, className: `banner ${tone}`, textContent: text });
  for (const file of files) {
    let url = `${button.dataset.upload}&${new URLSearchParams({ name: file.name, size: file.size })}`;
    show("info", `Uploading ${file.name}…`);
    let response = await send(`${url}&check=1`);
    if (response.status === 409) {
      if (!confirm(`${file.name} exists. Replace it?`)) continue;
      url += "&replace=1";
    }
    if ([204, 409].includes(response.status)) {
      response = await send(url, file, ({ loaded }) => show("info", `Uploading ${file.name}: ${Math.floor((100 * loaded) / file.size)} %`));
    }
    if (response.status !== 204) {
      const reason = response.status === 400 ? response.responseText : "The connection was lost or refused. Reload the page to see whether the file has arrived.";
      return show("bad", `The upload of ${file.name} failed. ${reason}`);
    }
  }
  location.reload();
}

const picker = Object.assign(document.createElement("input"), { type: "file", multiple: true, hidden: true });
picker.addEventListener("change", async () => {
  const button = document.querySelector("[data-upload]");
  button.disabled = true;
  await upload(button, [...picker.files]);
  button.disabled = false;
  picker.value = "";
});
document.querySelector("[data-upload]")?.addEventListener("click", () => picker.click());

// The cursor of graphs

document.addEventListener("pointermove", (event) => {
  const timeline = event.target.closest?.(".graphs");
  for (const graph of timeline?.querySelectorAll(".graph") ?? []) {
    const values = graph.dataset.values.split(",");
    const { left, width } = graph.getBoundingClientRect();
    const share = Math.min(Math.max((event.clientX - left) / width, 0), 0.9999);
    const index = Math.floor(share * values.length);
    // The server has shifted the start into its time zone.
    const time = new Date(Number(timeline.dataset.start) + index * timeline.dataset.step).toISOString().slice(11, 19);
    const [line, label] = graph.querySelector(".cursor").children;
    for (const name of ["x1", "x2"]) line.setAttribute(name, `${share * 100}%`);
    label.setAttribute("x", `${share * 100}%`);
    label.setAttribute("dx", share > 0.5 ? -6 : 6);
    label.setAttribute("text-anchor", share > 0.5 ? "end" : "start");
    label.textContent = `${values[index] || "no value"} at ${time}`;
  }
});

// Start

const key = location.hash.slice(1);
// The key and the outcome of an action do not belong in the history or in a bookmark.
const address = new URL(location);
address.hash = "";
address.searchParams.delete("sent");
history.replaceState(null, "", address);

document.body.append(dialog, picker);
dialog.addEventListener("close", () => dialog.replaceChildren());
document.getElementById("lines")?.scrollTo(0, 1e9);
if (document.getElementById("sign-in")) {
  addEventListener("hashchange", () => location.reload());
  signIn(key);
}
if ("live" in main.dataset) keepLive();
