// Watches and logs on one WebSocket, which reconnects by itself. `streams.rs` describes the protocol.

import { codeOf, dashboardDown, fromStatus, openSocket, own, report, reportOnline, SESSION_KEY } from "./api.js";
import { sleep } from "./dom.js";

const RETRY_DELAY = 1000;
/** Three missed heartbeats. */
const SILENCE_TIMEOUT = 35_000;
/** Characters of an unfinished line; the largest object is shorter. */
const LINE_MAX = 8 << 20;

/** @type {Map<number, {receive: (data: Uint8Array) => void, end: (error?: Error) => void}>} */
const streams = new Map();
let nextId = 1;
/** @type {PromiseWithResolvers<WebSocket>} */
let opened = Promise.withResolvers();

export async function connect() {
  for (;;) {
    await run(openSocket("streams"));
    for (const { end } of streams.values()) end(dashboardDown());
    // A WebSocket reveals no status code, so a request finds out whether the session has ended.
    const session = localStorage.getItem(SESSION_KEY);
    const hasEnded = (await own("session").then(() => 200, codeOf)) === 401;
    do await sleep(RETRY_DELAY);
    while (hasEnded && session === localStorage.getItem(SESSION_KEY));
  }
}

/** Resolves when the socket is closed or silent. @param {WebSocket} socket @returns {Promise<void>} */
function run(socket) {
  return new Promise((resolve) => {
    let wasOpen = false;
    const finish = () => {
      clearTimeout(watchdog);
      socket.onopen = socket.onclose = socket.onmessage = null;
      socket.close();
      if (wasOpen) opened = Promise.withResolvers();
      resolve();
    };
    let watchdog = setTimeout(finish, SILENCE_TIMEOUT);
    socket.binaryType = "arraybuffer";
    socket.onclose = finish;
    socket.onopen = () => {
      wasOpen = true;
      opened.resolve(socket);
      reportOnline();
    };
    socket.onmessage = ({ data }) => {
      clearTimeout(watchdog);
      watchdog = setTimeout(finish, SILENCE_TIMEOUT);
      if (typeof data === "string") {
        const { open, end, status } = JSON.parse(data);
        if (open) reportOnline();
        streams.get(open)?.receive(new Uint8Array());
        streams.get(end)?.end(status ? report(fromStatus(status)) : undefined);
      } else {
        const id = new DataView(data).getUint32(0);
        streams.get(id)?.receive(new Uint8Array(data, 4));
        socket.send(JSON.stringify({ ack: id }));
      }
    };
  });
}

/**
 * Passes the lines of a response to `onLines` until it ends or the signal aborts. The first call, at its beginning, has none.
 * @param {string} path @param {string} accept @param {AbortSignal} signal @param {(lines: string[]) => void} onLines
 * @returns {Promise<void>}
 */
export async function stream(path, accept, signal, onLines) {
  const socket = await opened.promise;
  if (signal.aborted) return;
  const id = nextId++;
  const decoder = new TextDecoder();
  let unfinished = "";
  return new Promise((resolve, reject) => {
    /** @param {unknown} [error] */
    const close = (error) => {
      streams.delete(id);
      signal.removeEventListener("abort", abort);
      if (socket.readyState === WebSocket.OPEN) socket.send(JSON.stringify({ close: id }));
      if (error) reject(error);
      else resolve();
    };
    const abort = () => close();
    /** @param {string[]} lines */
    const deliver = (lines) => {
      try {
        onLines(lines);
      } catch (error) {
        close(error);
      }
    };
    streams.set(id, {
      receive(data) {
        const lines = (unfinished + decoder.decode(data, { stream: true })).split("\n");
        unfinished = (lines.pop() ?? "").slice(0, LINE_MAX);
        deliver(lines);
      },
      end(error) {
        if (unfinished && !error) deliver([unfinished]);
        close(error);
      },
    });
    signal.addEventListener("abort", abort);
    socket.send(JSON.stringify({ open: { id, path, accept } }));
  });
}
