// Turns the rows of /v1/leases and /v1/waiters into entries: one for each lease, contended name and shard group.

// The shard group G has the leases G/shards/0, G/shards/1 and so on, and each worker shares G/shards/workers.
const SHARDS = "/shards/", SHARD_NAME = /^(.+)\/shards\/(0|[1-9]\d*|workers)$/s;
const SHARDS_MAX = 16384, BITMAP_DIGITS = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

function isSubtree(row) {
  return Boolean(row.set?.subtree);
}

// A subtree above the filter is listed under the filter, and not under its root.
function nameOf(row) {
  return row.set?.subtree ?? row.name;
}

// The roots of the subtrees that cover a name, without the name itself.
function ancestors(name) {
  return [...name.matchAll(/\//g)].map(slash => name.slice(0, slash.index));
}

function grouped(items, keyOf) {
  const groups = new Map();
  for (const item of items) {
    const key = keyOf(item);
    if (!groups.has(key)) groups.set(key, []);
    groups.get(key).push(item);
  }
  return groups;
}

// For each name and subtree that is held, the rows of the waiters that overlap with it. Both directions count: a held subtree
// above a waiter, and a waiter for a subtree above a held name.
function overlaps(leases, waiters) {
  const at = grouped(waiters, nameOf), below = new Map();
  for (const lease of leases.filter(isSubtree)) below.set(nameOf(lease), []);
  for (const waiter of below.size ? waiters : []) {
    for (const root of ancestors(nameOf(waiter))) below.get(root)?.push(waiter);
  }
  const found = new Map();
  for (const lease of leases) {
    if (found.has(coverOf(lease))) continue;
    const name = nameOf(lease), above = ancestors(name).flatMap(root => at.get(root)?.filter(isSubtree) ?? []);
    found.set(coverOf(lease), [...at.get(name) ?? [], ...above, ...(isSubtree(lease) ? below.get(name) : [])]);
  }
  return found;
}

// A key for the name or subtree of a row. No name has a line break.
function coverOf(row) {
  return nameOf(row) + (isSubtree(row) ? "\n" : "");
}

// The rows of the waiters that overlap with none of these leases.
function withoutHolder(leases, waiters) {
  const blocked = new Set([...overlaps(leases, waiters).values()].flat());
  return waiters.filter(waiter => !blocked.has(waiter));
}

// An entry for each lease, with its rows and the requests that wait for it, the earliest first.
function leaseEntries(leases, waiters) {
  const waiting = overlaps(leases, waiters), requestAt = grouped(waiters, waiter => waiter.queued_at);
  // The holders of a shared name have the same queue.
  const queues = new Map();
  return [...grouped(leases, lease => lease.token).values()].map(rows => {
    const key = rows[0].set ? `set ${rows[0].token}` : `name ${rows[0].name}`;
    if (!queues.has(key)) {
      const indexes = new Set(rows.flatMap(row => waiting.get(coverOf(row)).map(waiter => waiter.queued_at)));
      queues.set(key, [...indexes].sort((a, b) => a - b).map(index => requestAt.get(index)));
    }
    const requests = queues.get(key);
    return { key, rows, isHeld: true, requests, waiters: Math.max(requests.length, ...rows.map(row => row.waiters)) };
  });
}

// The leases that have waiters, the longest queue first, and then the names that have only waiters. Such names form one entry if
// the same requests wait for them. `isKnown` says whether all leases that could cover a waiter's name are loaded.
function contendedEntries(leases, waiters, isKnown) {
  const entries = grouped(leaseEntries(leases, waiters).filter(entry => entry.waiters), entry => entry.key);
  const held = [...entries.values()].map(([first]) => first);
  const requestAt = grouped(waiters, waiter => waiter.queued_at);
  const names = [...grouped(withoutHolder(leases, waiters), coverOf).values()];
  const sameWaiters = grouped(names, rows => `${isKnown(rows[0])} ${rows.map(row => row.queued_at)}`);
  const free = [...sameWaiters.values()].map(names => ({
    key: `free ${coverOf(names[0][0])}`,
    rows: names.map(([row]) => ({ ...row, isUnknown: !isKnown(row) })),
    isHeld: false,
    requests: names[0].map(row => requestAt.get(row.queued_at)),
    waiters: names[0].length,
  }));
  const earliest = entry => entry.requests[0]?.[0].queued_at ?? 0;
  return [...held, ...free].sort((a, b) => b.waiters - a.waiters || earliest(a) - earliest(b) || b.isHeld - a.isHeld);
}

// The group that a lease, a waiter or an event would belong to.
function groupOf(row) {
  return row.set ? undefined : SHARD_NAME.exec(row.name)?.[1];
}

// The metadata of a worker: the number of `shards`, and its id as `worker`. Any program can take the names of a group, so this is
// null for other metadata.
function workerMetadata(row) {
  try {
    const metadata = JSON.parse(row.metadata);
    return Number.isSafeInteger(metadata.shards) && metadata.shards > 0 ? metadata : null;
  } catch {
    return null;
  }
}

// The shard groups among the leases, by name. `cuts` are the names at which the list was cut off. A group with such a name is
// left out, because its shards that aren't loaded would seem to have no owner.
function shardGroups(leases, cuts) {
  const groups = new Map();
  for (const [name, rows] of grouped(leases, groupOf)) {
    if (name === undefined || cuts.some(cut => cut.startsWith(name + SHARDS))) continue;
    const numberOf = lease => Number(lease.name.slice(name.length + SHARDS.length));
    const present = rows.filter(lease => Number.isNaN(numberOf(lease)) && workerMetadata(lease));
    if (!present.length) continue;
    // The oldest worker comes first, and those with another count are turned away.
    const counts = [...new Set(present.map(lease => workerMetadata(lease).shards))], [count] = counts;
    const shards = rows.filter(lease => numberOf(lease) < count);
    const workerOf = lease => JSON.stringify([lease.agent, workerMetadata(lease)?.worker]), owned = grouped(shards, workerOf);
    // An owner that has left the group is listed until its shards are released.
    const states = workerStates(grouped(present, workerOf), count);
    const workers = [...grouped([...present, ...shards], workerOf)]
      .map(([key, [{ agent }]]) => ({ agent, shards: owned.get(key)?.length ?? 0, failed: [], ...states.get(key) }))
      .map(worker => ({ ...worker, isWaiting: worker.isWaiting && !worker.shards }))
      .sort((a, b) => a.agent.localeCompare(b.agent, "en", { numeric: true }));
    const unowned = missingNumbers(shards.map(numberOf), count);
    groups.set(name, { name, counts, workers, unowned, failures: groupFailures(workers), leases: new Set([...present, ...shards]) });
  }
  return groups;
}

// What each worker says in its presences: the shards that have `failed` there, and whether it `isFailing` at all of them. It
// `isWaiting` for its share until every older worker has replaced its presence. `src/lease/shards/` has the rules.
function workerStates(presences, count) {
  const workers = [...presences].map(([key, rows]) => {
    const newest = rows.at(-1), { rules, failed, failing } = workerMetadata(newest);
    // As a number, the token would lose digits.
    const joined = BigInt(/,"joined":(\d+)/.exec(newest.metadata)?.[1] ?? rows[0].token);
    return { key, rules, joined, answered: BigInt(newest.token), failed: shardSet(failed, count), isFailing: failing === true };
  });
  const isWaiting = worker => workers.every(other => other.rules)
    && workers.some(other => other.joined < worker.joined && other.answered < worker.joined);
  return new Map(workers.map(worker => [worker.key, { failed: worker.failed, isFailing: worker.isFailing, isWaiting: isWaiting(worker) }]));
}

// The sorted shards below `count` in ranges such as "3,7-9", or in a bitmap with six shards in each digit.
function shardSet(text, count) {
  if (typeof text !== "string") return [];
  const shards = [], end = Math.min(count, SHARDS_MAX);
  if (text.startsWith("#")) {
    const bits = [...text.slice(1)].map(digit => Math.max(0, BITMAP_DIGITS.indexOf(digit)));
    for (let shard = 0; shard < end; shard++) if (bits[Math.floor(shard / 6)] >> shard % 6 & 1) shards.push(shard);
    return shards;
  }
  for (const [, first, last = first] of text.matchAll(/(\d+)(?:-(\d+))?/g)) {
    for (let shard = Math.max(first, (shards.at(-1) ?? -1) + 1); shard <= last && shard < end; shard++) shards.push(shard);
  }
  return shards;
}

// The `failing` workers, and the shards that fail at `all` of the others, or only at `some`.
function groupFailures(workers) {
  const others = workers.filter(worker => !worker.isFailing && !worker.isWaiting), reports = new Map();
  for (const shard of others.flatMap(worker => worker.failed)) reports.set(shard, (reports.get(shard) ?? 0) + 1);
  const shards = isAtAll => [...reports.keys()].filter(shard => (reports.get(shard) === others.length) === isAtAll).sort((a, b) => a - b);
  return { failing: workers.filter(worker => worker.isFailing), all: shards(true), some: shards(false) };
}

// Sorted numbers as ranges.
function rangesOf(numbers) {
  const ranges = [];
  for (const number of numbers) {
    if (ranges.at(-1)?.[1] === number - 1) ranges.at(-1)[1] = number;
    else ranges.push([number, number]);
  }
  return { count: numbers.length, ranges };
}

// The numbers below `count` that are missing, as ranges.
function missingNumbers(numbers, count) {
  const sorted = [...new Set(numbers)].sort((a, b) => a - b), ranges = [];
  let next = 0;
  for (const number of [...sorted, count]) {
    if (number > next) ranges.push([next, number - 1]);
    next = number + 1;
  }
  return { count: count - sorted.length, ranges };
}
