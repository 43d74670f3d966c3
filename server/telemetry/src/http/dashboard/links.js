// The links between nodes, as a graph with the nodes on a circle.

/** Up to so many nodes, a link has room for its round-trip time. */
const LINKS_LABELLED_NODES = 4;

/**
 * One link for each pair of nodes. It is down if either end says so.
 * @param {Link[]} links
 * @returns {Link[]}
 */
function pairsOf(links) {
  /** @type {Map<string, Link>} */
  const pairs = new Map();
  const rank = (/** @type {Link} */ link) => ['unknown', 'up', 'down'].indexOf(link.state);
  for (const link of links) {
    const name = [link.from, link.to].sort().join();
    const other = pairs.get(name);
    if (!other || rank(link) > rank(other)) {
      pairs.set(name, link);
    }
  }
  return [...pairs.values()];
}

/** @param {Cluster} cluster */
function showLinks({ nodes, links }) {
  const pairs = pairsOf(links);
  const members = nodes.filter(({ state }) => state !== 'left' && state !== 'down');
  const places = new Map(members.map(({ no }, at) => {
    const angle = (2 * Math.PI * (at + (members.length % 2 === 0 ? -0.5 : 0))) / members.length;
    const [radius, shift] = [members.length > 1 ? 82 : 0, members.length === 3 ? 20 : 0];
    return [no, [radius * Math.sin(angle), shift - radius * Math.cos(angle)]];
  }));
  const edges = pairs.map(({ from, to, state, rtt_us: rtt }) => {
    const [[x1, y1], [x2, y2]] = [places.get(from) ?? [0, 0], places.get(to) ?? [0, 0]];
    const text = state === 'up' && rtt !== null ? duration(rtt * 1000) : state;
    // Diagonals cross in the middle.
    const share = Math.hypot(x1 + x2, y1 + y2) < 1 && members.length > 2 ? 0.32 : 0.5;
    const label = shape('text', { x: x1 + (x2 - x1) * share, y: y1 + (y2 - y1) * share }, text);
    const title = shape('title', {}, `Node ${from} to node ${to}: ${text}`);
    return shape('g', { class: `link ${state}` }, title, shape('line', { x1, y1, x2, y2 }), members.length <= LINKS_LABELLED_NODES ? label : '');
  });
  const radius = Math.min(15, 200 / members.length);
  const dots = members.map(({ no, client, state }) => {
    const [x, y] = places.get(no) ?? [0, 0];
    const name = shape('text', { x, y, 'font-size': radius * 0.8 }, String(no));
    return shape('g', { class: `node ${state}` }, shape('title', {}, `${client}: ${state}`), shape('circle', { cx: x, cy: y, r: radius }), name);
  });
  $('links').replaceChildren(...edges, ...dots);
  write($('links-rest'), describeLinks(pairs));
}

/**
 * @param {Link[]} pairs
 * @returns {string}
 */
function describeLinks(pairs) {
  if (pairs.length === 0) {
    return 'A single node has no links.';
  }
  const [up, down] = ['up', 'down'].map((wanted) => pairs.filter(({ state }) => state === wanted));
  const count = `${number(up.length)} of ${plural(pairs.length, 'link')} up`;
  if (down.length > 0) {
    const named = down.slice(0, 6).map(({ from, to }) => `${from}–${to}`);
    return `${count}. Down: ${named.join(', ')}${down.length > named.length ? ', …' : '.'}`;
  }
  const slowest = Math.max(0, ...up.map(({ rtt_us: rtt }) => rtt ?? 0));
  return slowest > 0 ? `${count}, slowest ${duration(slowest * 1000)}.` : `${count}.`;
}
