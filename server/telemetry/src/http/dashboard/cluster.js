// The nodes, which partitions they have, and the copies that are on their way.

const MOVES_SHOWN = 5;

function showCluster(cluster) {
  const { nodes, partitions, moves, together, stay_spread: staySpread } = cluster;
  const unserved = partitions.filter((partition) => !partition.served).length;
  const place = together ? 'All keys are merged into one partition' : `Keys are ${staySpread ? 'kept ' : ''}split across partitions`;
  const writes = unserved === 0 ? 'all accept writes' : `${number(unserved)} unavailable for writes`;
  const count = `${plural(nodes.length, 'node')}, ${plural(partitions.length, 'partition')}`;
  write($('keys'), partitions.length > 0 ? `${count}: ${writes}. ${place}.` : '');
  document.querySelector('.legend .moves').hidden = moves.length === 0;
  document.querySelector('.legend .stuck').hidden = unserved === 0;
  showRing(cluster);
  showNodes(cluster);
  showMoves(cluster);
  showPartitions(partitions);
}

const isLost = (node) => !node.connected || node.state === 'down';

function showRing({ nodes, partitions, moves }) {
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

function showNodes({ nodes, me }) {
  const titles = [...$('nodes').tHead.rows[0].cells];
  const create = () => {
    const cell = (at) => (at === 0 ? element('th', element('b'), element('span')) : element('td', element('span'), element('span')));
    const row = element('tr', ...titles.map((_, at) => cell(at)));
    // On a narrow screen they are no table for the style, but remain one for who listens.
    row.setAttribute('role', 'row');
    [...row.cells].forEach((one, at) => {
      one.setAttribute('role', at === 0 ? 'rowheader' : 'cell');
      one.className = titles[at].className;
      one.dataset.title = titles[at].textContent;
    });
    row.cells[0].scope = 'row';
    return row;
  };
  each($('nodes').tBodies[0], nodes, create, (row, node) => {
    const [title, ...cells] = row.cells;
    const zone = node.zone && `zone ${node.zone}`;
    const marks = [node.no > 0 && `node ${node.no}`, node.id.slice(0, 8), node.version, zone, node.id === me && 'this node'];
    write(title.children[0], node.client);
    write(title.children[1], marks.filter(Boolean).join(', '));
    row.className = isLost(node) ? 'alarm' : '';
    row.dataset.no = node.no;
    const { used_bytes: used, room_bytes: room, busy_percent: busy } = node.load ?? {};
    const figures = [
      [node.connected ? node.state : 'unreachable'],
      [number(node.leads)],
      [number(node.copies)],
      [used === undefined ? NOTHING : bytes(used), used / room],
      [percent(busy / 100), busy / 100],
    ];
    figures.forEach(([text, share], at) => {
      write(cells[at].firstElementChild, text);
      gauge(cells[at].lastElementChild, share);
    });
  });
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
    const rows = partitions.map(({ partition, first_slot: first, last_slot: last, leader, copies, served, bytes: size }) => [
      partition, `${first}–${last}`, leader ?? 'none', copies.join(', '), size > 0 ? bytes(size) : NOTHING, served ? 'yes' : 'no',
    ]);
    table(details.querySelector('table'), rows);
  }
}
