// Which partitions the nodes have, the replicas that are on their way, and the mirrors.

const MOVES_SHOWN = 5;

function showCluster(cluster) {
  const { nodes, partitions, moves, migration_percent: migrated } = cluster;
  const unserved = partitions.filter((partition) => !partition.served).length;
  const migration = migrated === undefined ? '' : ` Keys are migrating: ${migrated} %.`;
  const writes = unserved === 0 ? 'all accept writes' : `${number(unserved)} unavailable for writes`;
  const count = `${plural(nodes.length, 'node')}, ${plural(partitions.length, 'partition')}`;
  write($('keys'), partitions.length > 0 ? `${count}: ${writes}.${migration}` : '');
  document.querySelector('.legend .moves').hidden = moves.length === 0;
  document.querySelector('.legend .stuck').hidden = unserved === 0;
  showRing(cluster);
  showMoves(cluster);
  showPartitions(partitions);
  showMirrors(cluster.mirrors ?? []);
}

/** @param {{name: string, target: string, lag_ms: number | null, pending: number, refused: number}[]} mirrors */
function showMirrors(mirrors) {
  $('mirrors').parentElement.hidden = mirrors.length === 0;
  table($('mirrors'), mirrors.map(({ name, target, lag_ms: ms, pending, refused }) => {
    const lag = ms < 10_000 ? `${number(ms ?? 0)} ms` : age(ms / 1000);
    return [name, target, ms === null ? 'first scan' : lag, number(pending), number(refused)];
  }));
}

function showTransactions(transactions) {
  const { committed, share, example, latency_p99_us: p99, conflicts, retried, locks } = transactions;
  $('transactions').hidden = committed + conflicts + locks === 0;
  const kind = example ? `, such as ${example}` : '';
  const count = `${plural(committed, 'distributed transaction')} at this node (${(100 * share).toFixed(1)} % of its commands)`;
  const contention = `${plural(conflicts, 'conflict')}, ${number(retried)} retried, ${plural(locks, 'lock')} held`;
  const worst = transactions.most_expensive ? ` Most expensive: ${transactions.most_expensive}.` : '';
  write($('transactions'), `${count}${kind}: p99 ${duration(p99 * 1000)}, ${contention}.${worst}`);
}

const isLost = (node) => !node.connected || node.state === 'down';

function showRing({ nodes, partitions: all, moves }) {
  const partitions = all.filter((one) => one.first_slot <= one.last_slot).sort((one, other) => one.first_slot - other.first_slot);
  const coming = new Set(moves.map(({ partition, to }) => `${partition} ${to}`));
  const kind = ({ partition, leader, copies, served }, no) => {
    const holds = copies.includes(no);
    const role = (leader === no && 'leads') || (holds && 'holds') || (coming.has(`${partition} ${no}`) && 'moves') || 'none';
    return holds && !served ? `${role} stuck` : role;
  };
  const bands = nodes.map((node) => ({ no: node.no, lost: isLost(node), kinds: partitions.map((one) => kind(one, node.no)) }));
  $('ring').parentElement.hidden = partitions.length === 0;
  ring($('ring'), bands, partitions);
}

function showMoves({ nodes, moves, moving }) {
  const name = (no) => nodes.find((node) => node.no === no)?.client ?? `node ${no}`;
  const describe = ({ partition, from, to, bytes: size, arrived }) => {
    const way = [from !== null && `from ${name(from)}`, to !== null && `to ${name(to)}`].filter(Boolean).join(' ');
    const done = size > 0 ? `: ${number((100 * arrived) / size)} % of ${bytes(size)}` : '';
    return [`Partition ${partition} moves ${way}${done}`, arrived / size];
  };
  // Those that are under way come first.
  const progress = ({ bytes: size, arrived }) => (arrived < size ? arrived / size : -1);
  const shown = [...moves].sort((one, other) => progress(other) - progress(one)).slice(0, MOVES_SHOWN).map(describe);
  const rest = moves.length - shown.length;
  const lines = rest > 0 ? [...shown, [`and ${plural(rest, 'other replica', 'other replicas')}`]] : shown;
  each($('moves'), lines, () => element('li', element('span'), element('span')), (line, [text, share]) => {
    write(line.firstElementChild, text);
    gauge(line.lastElementChild, share);
  });
  const { copies, bytes_left: left, seconds_left: seconds } = moving ?? {};
  const when = seconds === null ? 'once all target nodes are reachable' : `in about ${age(Math.max(seconds, 1))}`;
  write($('moving'), moving ? `Rebalancing: ${plural(copies, 'replica', 'replicas')} to move, ${bytes(left)}, ${when}` : '');
}

/** There may be thousands of them, so they are written only while somebody looks. */
function showPartitions(partitions) {
  const details = $('partitions');
  details.hidden = partitions.length === 0;
  if (details.open) {
    const rows = partitions.map(({ partition, first_slot: first, last_slot: last, groups, leader, copies, served, bytes: size }) => [
      partition, first <= last ? `${first}–${last}` : plural(groups, 'affinity group'), leader ?? 'none', copies.join(', '), size > 0 ? bytes(size) : NOTHING, served ? 'yes' : 'no',
    ]);
    table(details.querySelector('table'), rows);
  }
}
