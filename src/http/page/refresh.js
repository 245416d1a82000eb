// Loads the state of the cluster, again and again.

// The number of rows that are loaded of a list, the window. The page works with any number of leases, at a bounded cost.
const WINDOW_ROWS = 10_000;
// The number of names with waiters that are looked up one by one, if the window doesn't have all leases.
const LOOKUPS_MAX = 20;
const REFRESH_MS = 2000, CHANGE_MS = 250, NAME_BYTES_MAX = 512;
// The page may be mounted below another path.
const BASE = location.pathname.replace(/\/?$/, "/");
// The positions after which the second and later windows begin, up to the present one.
let windows = [], pageAfterMove = 0;
// The last overview that was loaded.
let overview = null;
let source = null, timer = 0, dueAt = Infinity, isLoading = false, isOutdated = false, restMs = 0;

async function get(path, query = {}) {
  const given = Object.entries(query).filter(([, value]) => value !== undefined);
  const response = await fetch(`${BASE}${path}?${new URLSearchParams(given)}`, { headers: { accept: "application/json" } });
  const body = await response.json();
  if (!response.ok) throw new Error(body.detail || response.statusText);
  return body;
}

// A window of the leases or the waiters. It grows to the end of a shard group, within a limit that the largest one fits in.
async function loadWindow(list, prefix, after) {
  const rows = [];
  do {
    const page = await get(`v1/${list}`, { prefix, after });
    rows.push(...page[list]);
    after = page.next;
  } while (after && rows.length < WINDOW_ROWS * (groupOf(rows.at(-1)) ? 3 : 1));
  return { rows, next: after };
}

// The leases that overlap with the name or subtree of a waiter, and maybe others.
async function lookUp(waiter) {
  const name = nameOf(waiter), hasBelow = isSubtree(waiter) && new TextEncoder().encode(name).length < NAME_BYTES_MAX;
  const pages = (hasBelow ? [name, `${name}/`] : [name]).map(prefix => get("v1/leases", { prefix, limit: 10 }));
  return (await Promise.all(pages)).flatMap(page => page.leases);
}

// The contended entries. A list of waiters that doesn't depend on the window finds them wherever their names sort.
async function loadContended(leases, waiters, hasAllLeases) {
  if (hasAllLeases) return contendedEntries(leases, waiters, () => true);
  // The many names of one set must not use up the look-ups.
  const unknown = withoutHolder(leases, waiters).sort((a, b) => (a.set?.size ?? 1) - (b.set?.size ?? 1));
  const chosen = new Map([...grouped(unknown, coverOf)].slice(0, LOOKUPS_MAX));
  const found = (await Promise.all([...chosen.values()].map(([waiter]) => lookUp(waiter)))).flat();
  const all = [...grouped([...leases, ...found], lease => `${lease.token} ${nameOf(lease)}`).values()].map(([lease]) => lease);
  return contendedEntries(all, waiters, waiter => chosen.has(coverOf(waiter)));
}

async function loadOverview(prefix, after) {
  // One list at a time, because lists take turns with the renewals at the agent.
  const leases = await loadWindow("leases", prefix, after);
  // An older leader can't list waiters. Each lease still has their number.
  const waiters = await loadWindow("waiters", prefix).catch(error => ({ rows: [], error }));
  const cuts = [after, leases.next].filter(Boolean).map(position => position.slice(position.indexOf(":") + 1));
  const groups = shardGroups(leases.rows, cuts);
  // A filter for the names of a group lists them.
  const folded = new Map([...groups].filter(([name]) => !prefix.startsWith(name + SHARDS)));
  const isListed = lease => !folded.get(groupOf(lease))?.leases.has(lease);
  // The workers of a group queue for the shards that move to them.
  const contended = (await loadContended(leases.rows, waiters.rows, !cuts.length))
    .filter(entry => !folded.has(groupOf(entry.rows[0])) || entry.requests.some(([waiter]) => !workerMetadata(waiter)));
  const notes = [
    cuts.length && "Not all leases are loaded, so shard groups and names of sets may be missing. Next and the filter show others.",
    waiters.next && "Not all waiters are loaded. Filter by name to see others.",
    waiters.error && `The waiters are unknown: ${waiters.error.message}`,
  ];
  const entries = leaseEntries(leases.rows.filter(isListed), waiters.rows);
  return { prefix, after, next: leases.next, entries, contended, groups, folded, note: notes.filter(Boolean).join(" ") };
}

function showOverview() {
  if (!overview) return;
  const { prefix, after, next, entries, contended, groups, folded, note, members, past } = overview;
  showMembers(members);
  $("incomplete").textContent = note;
  $("incomplete").hidden = !note;
  $("contended-section").hidden = !contended.length;
  $("groups-section").hidden = !groups.size;
  showTable("groups", [...groups.values()], groupRows);
  const visible = [
    ...showTable("contended", contended, contendedRows).filter(entry => entry.isHeld),
    ...showTable("leases", entries, leaseRows, Boolean(after), Boolean(next)),
  ];
  if (!entries.length) {
    const text = groups.size || after ? "No other lease is held." : prefix ? "No lease with such a name is held." : "No lease is held.";
    $("leases").replaceChildren(emptyRow(6, text));
  }
  showHistory(past, visible.map(entry => entry.rows), folded, true);
}

// The members that the agent knows: the voters first, and of those the silent ones.
function knownMembers(status, past) {
  const members = status.members.map(member => ({ ...member, isSilent: past.silent.includes(member.agent) }));
  return members.sort((a, b) => b.voter - a.voter || b.isSilent - a.isSilent);
}

// An agent that is cut off can't know whether the others go on.
function missingVotersText(members) {
  const voters = members.filter(member => member.voter);
  const silent = voters.filter(voter => voter.isSilent).map(voter => shown(voter.agent));
  const needed = Math.floor(voters.length / 2) + 1 - (voters.length - silent.length);
  return silent.length && needed > 0 ? `Unless this agent is only cut off, ${needed} of these voters must return: ${silent.join(", ")}.` : "";
}

function showTolerance({ grants, grants_in_ms, failure_tolerance, expected_failure_tolerance, has_quorum }) {
  const isLow = failure_tolerance < expected_failure_tolerance;
  $("tolerance").className = grants === null ? "bad" : grants && !isLow ? "good" : "warn";
  if (grants === null) {
    $("tolerance").textContent = has_quorum ? "It is unknown whether the cluster grants." : "This agent hears no majority, and grants nothing.";
    return;
  }
  const answer = grants ? "grants" : `grants in ${span(grants_in_ms)}, when the leases of an older one have ended`;
  $("tolerance").textContent = `The cluster ${answer}, and survives ${counted(failure_tolerance, "more failure")}`
    + (isLow ? ` instead of ${expected_failure_tolerance}.` : ".");
}

function showNoMajority(past, members) {
  overview = null;
  for (const id of ["incomplete", "contended-section", "groups-section", "members-pager", "leases-pager"]) $(id).hidden = true;
  $("leases").replaceChildren(emptyRow(6, "Unknown without a majority."));
  $("members").replaceChildren(...members.map(knownMemberRow));
  showHistory(past, [], new Map(), false);
}

function showFault(text) {
  $("fault").hidden = !text;
  if ($("fault").textContent !== text) $("fault").textContent = text;
}

function showSlowdowns(slowdowns) {
  $("slowdowns").hidden = !slowdowns.length;
  $("slowdowns").replaceChildren(...slowdowns.map(({ detail }) => Object.assign(document.createElement("li"), { textContent: shown(detail) })));
}

async function load() {
  const [ready, status] = await Promise.all([fetch(`${BASE}readyz`), get("v1/status")]);
  $("health").textContent = ready.ok ? "● ready" : "● not ready";
  $("health").className = ready.ok ? "good" : "bad";
  $("summary").textContent = `${shown(status.agent)} (${status.role}), leases: ${status.leases}, waiting: ${status.waiters}, `
    + `term ${status.term}`;
  showTolerance(status);
  showSlowdowns(status.slowdowns ?? []);
  const prefix = $("filter").value, after = windows.at(-1), details = opened;
  // All agents answer, also without a majority. One that knows no members yet has no history, and says what it waits for.
  const past = status.members.length ? await get("v1/history", { prefix, within_ms: $("period").value })
    : { events: [], complete: true, silent: [] };
  if (!ready.ok) {
    const known = knownMembers(status, past);
    showNoMajority(past, known);
    throw new Error(`Leases and members are not up to date: ${await ready.text()}${status.grants === null ? missingVotersText(known) : ""}`);
  }
  const [loaded, { members }] = await Promise.all([loadOverview(prefix, after), get("v1/members")]);
  if (details?.name) details.report = await get("v1/holder", { name: details.name });
  // The reader has asked for something else in the meantime.
  if (prefix !== $("filter").value || after !== windows.at(-1)) return;
  if (overview && overview.after !== after) pages.leases = pageAfterMove;
  overview = { ...loaded, members, past };
  showOverview();
  // An agent that came back as a new member is listed twice for a while.
  const isHeard = agent => members.some(member => member.agent === agent && !isSilentMember(member));
  const silent = members.map(member => member.agent).filter(agent => !isHeard(agent));
  showFault(silent.length ? `The leader doesn't hear ${silent.map(shown).join(" and ")}. See the members below.` : "");
}

async function refresh() {
  isOutdated = isLoading;
  if (isLoading) return;
  isLoading = true;
  clearTimeout(timer);
  dueAt = Infinity;
  const started = performance.now();
  try {
    await load();
  } catch (error) {
    showFault(error instanceof TypeError ? "The agent doesn't answer. Check that it runs." : error.message);
    if (error instanceof TypeError) {
      $("health").textContent = "● no answer";
      $("health").className = "bad";
      $("tolerance").textContent = "";
    }
  }
  isLoading = false;
  // An open page must not keep a large cluster busy.
  restMs = Math.min(3 * (performance.now() - started), 10 * REFRESH_MS);
  if (isOutdated) refresh(); else schedule(REFRESH_MS);
}

// A later call never postpones a refresh, so the page also follows a cluster whose leases change all the time.
function schedule(ms) {
  const delay = Math.max(ms, restMs);
  if (isLoading || performance.now() + delay >= dueAt) return;
  clearTimeout(timer);
  dueAt = performance.now() + delay;
  timer = setTimeout(() => {
    dueAt = Infinity;
    if (document.hidden) schedule(REFRESH_MS); else refresh();
  }, delay);
}

// Goes to the first page of the next window of leases, or to the last page of the one before.
function moveWindow(step) {
  if (!overview || overview.after !== windows.at(-1)) return;
  if (step > 0) windows.push(overview.next); else windows.pop();
  pageAfterMove = step > 0 ? 0 : Infinity;
  refresh();
}

// A change is shown at once, and not only at the next refresh.
function watch() {
  source?.close();
  source = new EventSource(`${BASE}v1/watch?${new URLSearchParams({ prefix: $("filter").value })}`);
  source.onmessage = () => schedule(CHANGE_MS);
}

function applyFilter() {
  history.replaceState(null, "", `#${encodeURIComponent($("filter").value)}`);
  windows = [];
  pages.contended = pages.groups = pages.leases = pageAfterMove = 0;
  watch();
  refresh();
}

try { $("filter").value = decodeURIComponent(location.hash.slice(1)); } catch { /* an address that was cut off */ }
$("filter").oninput = applyFilter;
$("period").onchange = () => refresh();
document.addEventListener("keydown", event => {
  if (event.key === "/" && document.activeElement !== $("filter")) { event.preventDefault(); $("filter").focus(); }
  if (event.key === "Escape") { opened = null; showOverview(); }
});
watch();
refresh();
