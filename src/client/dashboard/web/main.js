// The page of the dashboard: signs in, then shows the view that the URL names.
//
// | folder | content |
// | --- | --- |
// | `lib/` | the cluster (`api`, `changes`, `streams`, `live`, `kinds`, `access`, `diagnosis`, `metrics`, `search`, `placement`), logic without DOM (`health`, `graph`, `labels`, `patches`, `secrets`, `selection`, `format`), `dom`, `router` |
// | `parts/` | pieces of several views, and the dialogs of actions |
// | `views/` | one file for each page, and for each tab of an object's page |

import { home, loadUser } from "./lib/access.js";
import { ApiError, hasLink, messageOf, onSignedOut, redeemLink, SESSION_KEY } from "./lib/api.js";
import { h, ignoreRepeatedPresses, sleep } from "./lib/dom.js";
import { findKind, loadKinds } from "./lib/kinds.js";
import { ALL, hasInput, startRouter } from "./lib/router.js";
import { connect } from "./lib/streams.js";
import { toast } from "./parts/dialog.js";
import { discardReview } from "./parts/review.js";
import { failure, page } from "./parts/states.js";
import { applicationsView } from "./views/applications.js";
import { applyView } from "./views/apply.js";
import { frame } from "./views/frame.js";
import { kindsView } from "./views/kinds.js";
import { listView } from "./views/list.js";
import { objectView } from "./views/object.js";
import { overviewView } from "./views/overview.js";
import { signInAgain, signInView } from "./views/sign_in.js";

const RETRY_DELAY = 2000;

/** @type {Record<string, (visit: Visit) => HTMLElement>} */
const PAGES = { "/": overviewView, "/applications": applicationsView, "/kinds": kindsView, "/apply": applyView };

/** @param {string} path @param {Visit} visit @returns {Promise<HTMLElement>} */
async function viewOf(path, visit) {
  if (Object.hasOwn(PAGES, path)) return PAGES[path](visit);
  const [, prefix, id, ...rest] = path.split("/").map(decodeURIComponent);
  // The kind may be newer than this page.
  const kind = prefix === "r" ? (findKind(id) ?? (await loadKinds().then(() => findKind(id)))) : undefined;
  if (kind && rest.length === 0) return listView(kind, visit);
  if (kind && rest.length === (kind.namespaced ? 2 : 1)) return objectView(kind, kind.namespaced ? rest[0] : "", rest[rest.length - 1], visit);
  const message = prefix === "r" && !kind ? `The cluster has no kind ${id}.` : "The dashboard has no page at this address.";
  return page("Not found", [], failure(new ApiError(404, "NotFound", message)));
}

async function start() {
  let isSignedOut = false;
  let linkRefusal = "";
  let leave = new AbortController();
  /** @type {ReturnType<typeof frame> | undefined} */
  let shell;
  /** A review or a confirmation holds only for the session that showed it. */
  const withdraw = () => {
    document.querySelector("dialog")?.close();
    discardReview();
  };
  /** The new session may belong to another user, or to a dashboard of another cluster. */
  const signedIn = async () => {
    if (!shell || (isSignedOut && !hasInput())) return location.reload();
    const identity = () => [home.server, home.context, home.user].join();
    const before = identity();
    await Promise.all([loadUser(), loadKinds()]);
    if (!isSignedOut && identity() === before) return;
    if (!hasInput()) return location.reload();
    isSignedOut = false;
    withdraw();
    shell.showSession();
  };
  const resume = () => signedIn().catch((error) => toast(messageOf(error)));
  onSignedOut((error) => {
    if (isSignedOut) return;
    isSignedOut = true;
    withdraw();
    if (shell && hasInput()) return shell.showSession(signInAgain(error, resume));
    document.body.replaceChildren(signInView(error, linkRefusal));
    leave.abort();
  });
  // Another tab has signed in.
  addEventListener("storage", ({ key, newValue }) => key === SESSION_KEY && newValue && resume());
  ignoreRepeatedPresses();
  // A view that fails on an unusual object must not stay blank without a word.
  addEventListener("error", ({ error }) => error && toast(`A part of this page cannot be shown: ${messageOf(error)}`));
  // Opening a new link in this tab changes only the fragment.
  addEventListener("hashchange", () => hasLink() && location.reload());
  for (;;) {
    try {
      linkRefusal = await redeemLink();
      await Promise.all([loadUser(), loadKinds()]);
      break;
    } catch (error) {
      if (isSignedOut) return;
      document.body.replaceChildren(h("main", { class: "alone" }, page("Coracle", [], failure(error))));
      await sleep(RETRY_DELAY);
    }
  }
  linkRefusal = "";
  connect();
  shell = frame();
  document.body.replaceChildren(shell.element);
  let namespace = home.namespace;
  startRouter(async (url) => {
    // The page for signing in has replaced the frame.
    if (!shell?.element.isConnected) return;
    leave.abort();
    const { signal } = (leave = new AbortController());
    const named = url.searchParams.get("ns");
    if (named) namespace = named === ALL ? "" : named;
    const view = await viewOf(url.pathname, { parameters: url.searchParams, namespace, signal }).catch((error) => page("Error", [], failure(error)));
    if (!signal.aborted) shell.show(view, namespace);
  });
}

start();
