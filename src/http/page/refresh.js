// Loads the state of the cluster, again and again.

// The number of rows that are loaded of a list, the window. The page works with any number of leases, at a bounded cost.
const WINDOW_ROWS = 10_000;
// The number of names with waiters that are looked up one by one, if the window doesn't have all leases.
const LOOKUPS_MAX = 20;
const REFRESH_MS = 2000, CHANGE_MS = 250, NAME_BYTES_MAX = 512;
// Nothing is green once the agent's last status is this old.
const FRESH_MS = 10_000;
// Longer than an agent waits for its leader, so that the agent's own error arrives first.
const REQUEST_TIMEOUT_MS = 20_000;
// The page may be mounted below another path. A relative address would inherit a password in the page's own, which `fetch` refuses.
const BASE = location.origin + location.pathname.replace(/\/?$/, "/");
// The positions after which the second and later windows begin, up to the present one.
let windows = [], pageAfterMove = 0;
// The last overview that was loaded.
let overview = null;
let source = null, timer = 0, dueAt = Infinity, isLoading = false, isOutdated = false, restMs = 0;
// When the last status was requested, or null if the first line shows none. This clock also runs while the machine sleeps.
let statusAt = null;
let statusRequest = null;

class NoAnswer extends Error {
  message = "The agent doesn't answer. Check that it runs.";
}

async function request(path, headers) {
  try {
    const response = await fetch(BASE + path, { headers, cache: "no-store", signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
    return { ok: response.ok, status: response.status, text: await response.text() };
  } catch {
    throw new NoAnswer();
  }
}

async function get(path, query = {}) {
  const given = Object.entries(query).filter(([, value]) => value !== undefined);
  const { ok, status, text } = await request(`${path}?${new URLSearchParams(given)}`, { accept: "application/json" });

  let body = null;
  try { body = JSON.parse(text); } catch { /* a page of a proxy */ }
  if (ok && body) return body;
  throw new Error(body?.detail ?? `The answer with status ${status} is not the agent's. Check the agent, and any proxy before it.`);
}

// A window of the leases, the waiters or the jobs. It grows to the end of a shard group, within a limit that the largest one fits in.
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
  // The list of waiters may fail. Each lease still has their number.
  const waiters = await loadWindow("waiters", prefix).catch(error => ({ rows: [], error }));
  const jobs = await loadWindow("jobs", prefix).catch(error => ({ rows: [], error }));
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
    jobs.next && "Not all jobs are loaded. Filter by name to see others.",
    jobs.error && `The jobs are unknown: ${jobs.error.message}`,
  ];
  const entries = leaseEntries(leases.rows.filter(isListed), waiters.rows);
  return { prefix, after, next: leases.next, entries, jobs: jobs.rows, contended, groups, folded, note: notes.filter(Boolean).join(" ") };
}

function showOverview() {
  if (!overview) return;
  const { prefix, after, next, entries, jobs, contended, groups, folded, note, members, past, isFresh } = overview;
  showMembers(members);
  showJobs(jobs);
  update($("incomplete"), note);
  $("incomplete").hidden = !note;
  $("contended-section").hidden = !contended.length;
  $("groups-section").hidden = !groups.size;
  showTable("groups", [...groups.values()], groupRows);
  const empty = groups.size || after ? "No other lease is held." : prefix ? "No lease with such a name is held." : "No lease is held.";
  const visible = [
    ...showTable("contended", contended, contendedRows).filter(entry => entry.isHeld),
    ...showTable("leases", entries, leaseRows, Boolean(after), Boolean(next), emptyRow(6, empty)),
  ];
  showHistory(past, visible.map(entry => entry.rows), folded, isFresh);
  if (!isFresh) removeGreenCells();
}

function removeGreenCells() {
  for (const green of document.querySelectorAll("td.good")) green.className = "quiet";
}

// The tables keep what was last known, but no longer say that it is well.
function outdateTables() {
  if (overview) overview.isFresh = false;
  showOverview();
  removeGreenCells();
}

function showNoAnswer() {
  statusAt = null;
  update($("health"), "● no answer");
  $("health").className = "bad";
  update($("tolerance"));
  $("tolerance").className = "";
  outdateTables();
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

function zonePromise(zoneVotes) {
  const zones = Object.entries(zoneVotes ?? {}).map(([zone, votes]) => `${shown(zone)}: ${counted(votes, "vote")}`);
  return ` It survives the loss of any one zone (${zones.join(", ")}).`;
}

function showTolerance({ grants, grants_in_ms, failure_tolerance, expected_failure_tolerance, survives_zone_loss, zone_votes, has_quorum }) {
  const isLow = failure_tolerance < expected_failure_tolerance;
  $("tolerance").className = grants === null ? "bad" : grants && !isLow ? "good" : "warn";
  if (grants === null) {
    update($("tolerance"), has_quorum ? "It is unknown whether the cluster grants." : "This agent hears no majority, and grants nothing.");
    return;
  }
  const answer = grants ? "grants" : `grants in ${span(grants_in_ms)}, when the leases of an older one have ended`;
  update($("tolerance"), `The cluster ${answer}, and survives ${counted(failure_tolerance, "more failure")}`
    + (isLow ? ` instead of ${expected_failure_tolerance}.` : ".")
    + (survives_zone_loss ? zonePromise(zone_votes) : ""));
}

function showNoMajority(past, members) {
  overview = null;
  for (const id of ["incomplete", "jobs-section", "contended-section", "groups-section", "members-pager", "leases-pager"]) $(id).hidden = true;
  update($("leases"), emptyRow(6, "Unknown without a majority."));
  update($("members"), ...members.map(knownMemberRow));
  showHistory(past, [], new Map(), false);
}

function showFault(text) {
  $("fault").hidden = !text;
  update($("fault"), text);
}

function showList(id, texts) {
  $(id).hidden = !texts.length;
  update($(id), ...texts.map(text => Object.assign(document.createElement("li"), { textContent: shown(text) })));
}

function showStatus(ready, status) {
  update($("health"), ready.ok ? "● ready" : "● not ready");
  $("health").className = ready.ok ? "good" : "bad";
  update($("summary"), `${shown(status.agent)} (${status.role}), leases: ${status.leases}, waiting: ${status.waiters}, `
    + `term ${status.term}`);
  showTolerance(status);
  showList("warnings", status.warnings ?? []);
  showList("slowdowns", (status.slowdowns ?? []).map(({ detail }) => detail));
}

async function requestStatus() {
  const requestedAt = Date.now();
  try {
    const [ready, status] = await Promise.all([request("readyz"), get("v1/status")]);
    if (!status.members || Date.now() - requestedAt > FRESH_MS) throw new NoAnswer();
    statusAt = requestedAt;
    showStatus(ready, status);
    if (!ready.ok) outdateTables();
    return [ready, status];
  } catch (error) {
    showNoAnswer();
    throw error;
  } finally {
    statusRequest = null;
  }
}

function loadStatus() {
  return statusRequest ??= requestStatus();
}

// The status also ages without any failure: while a request hangs, in a hidden tab, and between the refreshes of a large cluster.
function checkStatusAge() {
  if (overview?.isFresh && Math.abs(Date.now() - overview.loadedAt) > FRESH_MS) outdateTables();

  if (statusAt === null) return;
  const age = Math.abs(Date.now() - statusAt);
  if (age > FRESH_MS) showNoAnswer();
  if (age > FRESH_MS / 2 && !document.hidden) loadStatus().catch(error => showFault(error.message));
}

async function load() {
  const [ready, status] = await loadStatus();
  const prefix = $("filter").value, after = windows.at(-1), details = opened;
  // All agents answer, also without a majority. One that knows no members yet has no history, and says what it waits for.
  const past = status.members.length ? await get("v1/history", { prefix, within_ms: $("period").value })
    : { events: [], complete: true, silent: [] };
  if (!ready.ok) {
    const known = knownMembers(status, past);
    showNoMajority(past, known);
    showFault(`Leases and members are not up to date: ${ready.text}${status.grants === null ? missingVotersText(known) : ""}`);
    return;
  }
  const [loaded, { members }] = await Promise.all([loadOverview(prefix, after), get("v1/members")]);
  if (details?.name) details.report = await get("v1/holder", { name: details.name });
  // The reader has asked for something else in the meantime.
  if (prefix !== $("filter").value || after !== windows.at(-1)) return;
  if (overview && overview.after !== after) pages.leases = pageAfterMove;
  overview = { ...loaded, members, past, isFresh: statusAt !== null, loadedAt: Date.now() };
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
    showFault(error.message);
    if (error instanceof NoAnswer) showNoAnswer(); else outdateTables();
  }
  isLoading = false;
  // An open page must not keep a large cluster busy. The wait for a silent agent was no work.
  restMs = statusAt === null ? 0 : Math.min(3 * (performance.now() - started), 10 * REFRESH_MS);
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
  pages.jobs = pages.contended = pages.groups = pages.leases = pageAfterMove = 0;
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
document.addEventListener("visibilitychange", () => {
  checkStatusAge();
  if (!document.hidden) refresh();
});
setInterval(checkStatusAge, 1000);
watch();
refresh();
