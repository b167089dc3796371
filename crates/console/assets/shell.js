// The terminal of the shell page. `src/shell.rs` describes the messages.

import { FitAddon } from "./addon-fit.js";
import { Terminal } from "./xterm.js";

const element = document.getElementById("terminal");
const terminal = new Terminal({
  fontFamily: getComputedStyle(element).getPropertyValue("--mono"),
  fontSize: 13,
  theme: { background: "#0e1013", foreground: "#eceef1" },
});
// A task's output must not create links (OSC 8) or write to the clipboard (OSC 52).
for (const code of [8, 52]) terminal.parser.registerOscHandler(code, () => true);
// The browser handles Shift+Tab, so that a keyboard user can leave the terminal.
terminal.attachCustomKeyEventHandler((event) => !(event.key === "Tab" && event.shiftKey));
const fit = new FitAddon();
terminal.loadAddon(fit);
terminal.open(element);
fit.fit();
new ResizeObserver(() => fit.fit()).observe(element);

const socket = new WebSocket(new URL(element.dataset.socket, location).href.replace(/^http/, "ws"));
socket.binaryType = "arraybuffer";
const send = (message) => socket.readyState === WebSocket.OPEN && socket.send(message);
const sendSize = () => send(`${terminal.rows} ${terminal.cols}`);
let endReason = "The shell has ended: the connection to the console was closed.";

socket.onopen = () => {
  sendSize();
  terminal.focus();
};
socket.onmessage = ({ data }) => {
  if (typeof data === "string") endReason = data;
  else terminal.write(new Uint8Array(data), () => send(`shown ${data.byteLength}`));
};
socket.onclose = () => {
  const message = document.getElementById("shell-ended");
  message.textContent = `${endReason} Reload the page to start another.`;
  message.hidden = false;
};
terminal.onResize(sendSize);
terminal.onData((text) => send(new TextEncoder().encode(text)));
terminal.onBinary((text) => send(Uint8Array.from(text, (character) => character.charCodeAt(0))));
