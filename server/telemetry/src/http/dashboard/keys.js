// The keys and slots that matter. The node asks all others for them, so the page asks less often than for the rest.

const KEYS_PERIOD_MS = 5000;

/** `named` says whether the node names keys at all. */
function lookForKeys(named) {
  $('named').hidden = !named;
  $('unnamed').hidden = named;
  if (currentView() === 'top') {
    refresh('keys.json', KEYS_PERIOD_MS, showKeys);
  }
}

function showKeys({ hot, big, slots, prefixes, slow, affinity, sizes_age_seconds: found, sizes_complete: isComplete }) {
  const visible = (key) => (key === '' ? '(the empty key)' : key);
  const name = ({ key, database }) => (database === 0 ? visible(key) : `${visible(key)} (database ${database})`);
  const perSecond = (value) => number(value, (value < 1 && 2) || (value < 10 && 1) || 0);
  table($('hot'), hot.map((key) => [name(key), perSecond(key.per_second)]));
  write($('hot-rest'), hot.length > 0 ? 'Commands of about the last minute, estimated from samples.' : 'None recently.');

  const holds = ({ type, elements }) => (type === 'string' ? 'a string' : `${number(elements)} in a ${type}`);
  table($('big'), big.map((key) => [name(key), holds(key), bytes(key.bytes)]));
  const partial = 'Some partitions are not counted yet, or are unreachable.';
  const counted = found === null ? 'Counting keys.' : (isComplete && `Counted ${age(found)} ago.`) || partial;
  write($('big-rest'), counted);

  table($('slots'), slots.map((one) => [one.slot, number(one.keys), bytes(one.bytes)]));
  write($('slots-rest'), slots.length > 0 || found === null ? `${counted} CLUSTER SLOT-STATS reports current counts for any slot.` : 'No keys.');

  table($('slow'), slow.map((one) => [one.command, duration(one.microseconds * 1000), `${age(one.age_seconds)} ago`]));
  write($('slow-rest'), slow.length > 0 ? 'The latest commands that took longer than slowlog-log-slower-than. SLOWLOG GET shows them in full.' : 'None.');

  const titles = { none: 'no prefix', others: 'all others' };
  const row = ({ kind, prefix, keys, bytes: size, saved_bytes: saved, hits, misses, evicted }) => [
    titles[kind] ?? prefix, number(keys), bytes(size), percent(hits / (hits + misses)), number(evicted), saved > 0 ? bytes(saved) : NOTHING,
  ];
  table($('prefixes'), prefixes.map(row));
  write($('prefixes-rest'), prefixes.length > 0 ? `${counted} Hit ratio and evictions are estimated from samples since startup.` : 'No keys.');

  table($('affinity'), affinity.rules.map(({ pattern, group, state, keys, bytes: size, reason }) => [
    visible(pattern), state === 'active' ? group : `${group} (${state})`, keys === null ? NOTHING : number(keys), size === null ? NOTHING : bytes(size), reason,
  ]));
  const about = affinity.rules.length > 0 ? 'The keys of a group share a partition.' : 'None.';
  write($('affinity-rest'), [about, ...affinity.notes.map((note) => `Note: ${note}.`)].join(' '));
}
