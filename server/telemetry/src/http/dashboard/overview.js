// The whole cluster: health, totals, history, nodes and events.

const EVENTS_SHOWN = 100;
/** The periods that the charts can cover, shortest first. */
const PERIODS = /** @type {const} */ ([
  { name: '10 min', source: 'hour', ms: 600_000 },
  { name: '1 hour', source: 'hour', ms: 3_600_000 },
  { name: '1 day', source: 'day', ms: 86_400_000 },
]);
const METRICS = /** @type {Metric[]} */ (Object.keys(SCALES));

const charts = METRICS.map((metric) => new Chart($(`chart-${metric}`), SCALES[metric]));
/** The period that the user has chosen. @type {(typeof PERIODS)[number] | null} */
let chosenPeriod = null;
/** @type {ClusterHistory | null} */
let latestHistory = null;
/** @type {ClusterEvents} */
let latestEvents = { now_ms: 0, events: [] };
/** When each path is due again. @type {Map<string, number>} */
const dueAt = new Map();

/**
 * Fetches and shows a path, unless a request for it is under way or ended less than `pauseMs` ago.
 * @template T
 * @param {string} path
 * @param {number} pauseMs
 * @param {(answer: T) => void} show
 */
async function refresh(path, pauseMs, show) {
  if (performance.now() >= (dueAt.get(path) ?? 0)) {
    dueAt.set(path, Infinity);
    const answer = /** @type {T | null} */ (await ask(path).catch(() => null));
    dueAt.set(path, answer === null ? 0 : performance.now() + pauseMs);
    if (answer !== null) {
      show(answer);
    }
  }
}

/** @param {Overview} overview */
function refreshCluster(overview) {
  refresh('cluster.json', 0, (/** @type {Cluster} */ cluster) => {
    $('joined').hidden = false;
    showTotals(cluster);
    showNodes(cluster, overview);
    showIndexes(cluster);
    showLinks(cluster);
    showForecast(overview.cluster.hit_forecast);
  });
  refresh('history.json', 4500, showHistory);
  refresh('events.json', 1500, showEvents);
}

/** @param {Cluster} cluster */
function showIndexes({ indexes = [] }) {
  /** @type {HTMLElement} */ ($('indexes').parentElement).hidden = indexes.length === 0;
  table($('indexes'), indexes.map(({ name, database, documents, bytes: size, failures, backlog }) => [
    name, String(database), number(documents), bytes(size), number(failures), number(backlog),
  ]));
}

/**
 * @param {Figure} value
 * @param {(value: number) => string} text
 * @returns {string}
 */
function ifKnown(value, text) {
  return value === null ? NOTHING : text(value);
}

/**
 * @param {Workload} workload
 * @returns {number | undefined}
 */
function memoryShare({ used_bytes: used, budget_bytes: budget }) {
  return used !== null && budget ? used / budget : undefined;
}

/**
 * Fills a list of figures. `filled` is the share that a figure's gauge shows.
 * @param {HTMLElement} parent
 * @param {{ name: string, value: string, note: string, filled?: number, alarm?: boolean }[]} figures
 */
function showTiles(parent, figures) {
  const create = () => element('div', element('dt'), element('dd'), element('dd', element('span'), element('span')));
  each(parent, figures, create, (tile, { name, value, note, filled, alarm }) => {
    const [title, main, below] = tile.children;
    write(title, name);
    write(main, value);
    write(below.children[0], note);
    gauge(below.children[1], filled);
    tile.className = alarm ? 'alarm' : '';
  });
}

/** @param {Cluster} cluster */
function showTotals({ health, totals }) {
  $('health').className = health.state;
  write($('health'), `Cluster ${health.state}`);
  write($('health-summary'), health.summary);
  const { nodes, nodes_reporting: reporting, budget_bytes: budget } = totals;
  const scope = reporting < nodes ? `on ${reporting} of ${nodes} nodes` : `on ${plural(nodes, 'node')}`;
  showTiles($('totals'), [
    { name: 'Commands per second', value: ifKnown(totals.commands_per_second, rate), note: scope },
    { name: 'p99 latency', value: ifKnown(totals.p99_us, SCALES.p99_us.text), note: 'last minute' },
    { name: 'Hit ratio', value: percent(totals.hit_ratio), note: 'last minute' },
    { name: 'Keys', value: number(totals.keys), note: 'in all databases' },
    { name: 'Memory', value: ifKnown(totals.used_bytes, bytes), note: budget ? `of ${bytes(budget)}` : scope, filled: memoryShare(totals) },
    { name: 'Clients', value: number(totals.clients), note: scope },
  ]);
}

/**
 * Draws the chosen period. Until the user chooses, that is 10 minutes for a new cluster, and then an hour.
 * @param {ClusterHistory} history
 */
function showHistory(history) {
  latestHistory = history;
  const isNew = history.hour.used_bytes.slice(0, -PERIODS[0].ms / history.hour.step_ms).every((value) => value === null);
  const period = chosenPeriod ?? PERIODS[isNew ? 0 : 1];
  const source = history[period.source];
  const skipped = Math.max(0, source.used_bytes.length - 1 - Math.round(period.ms / source.step_ms));
  const times = { startMs: source.start_ms + skipped * source.step_ms, stepMs: source.step_ms };
  METRICS.forEach((metric, at) => charts[at].show({ ...times, values: source[metric].slice(skipped) }));
  each($('periods'), [...PERIODS], () => element('button'), (button, offered) => {
    write(button, offered.name);
    button.ariaPressed = String(offered === period);
    button.onclick = () => {
      chosenPeriod = offered;
      showHistory(latestHistory ?? history);
    };
  });
}

/**
 * @param {Cluster} cluster
 * @param {Overview} overview
 */
function showNodes({ nodes, me }, overview) {
  const table = /** @type {HTMLTableElement} */ ($('nodes'));
  const [, ...titles] = table.rows[0].cells;
  const create = () => {
    const cells = titles.map((title) => styled(title.className, element('td', element('span'), element('span'))));
    return element('tr', Object.assign(element('th', element('a'), element('span')), { scope: 'row' }), ...cells);
  };
  each(table.tBodies[0], nodes, create, (row, node) => {
    const [title, ...cells] = row.cells;
    const [link, marks] = title.children;
    const version = overview.cluster.nodes.find(({ id }) => id === node.id)?.version;
    write(link, node.client);
    write(marks, [`node ${node.no}`, node.zone && `zone ${node.zone}`, version, node.no === me && 'this node'].filter(Boolean).join(' · '));
    const page = node.no === me ? '#node' : node.dashboard && `${location.protocol}//${node.dashboard}/status#node`;
    if (page) {
      link.setAttribute('href', page);
    } else {
      link.removeAttribute('href');
    }
    row.dataset.no = String(node.no);
    const cpu = node.cpu_percent === null ? undefined : node.cpu_percent / 100;
    /** @type {[string, number?][]} */
    const figures = [
      [node.state],
      [`${number(node.leads)} of ${number(node.replicas)}`],
      [number(node.held_keys ?? node.keys)],
      [ifKnown(node.commands_per_second, rate)],
      [ifKnown(node.p99_us, SCALES.p99_us.text)],
      [percent(node.hit_ratio)],
      [ifKnown(node.used_bytes, bytes), memoryShare(node)],
      [percent(cpu ?? null), cpu],
    ];
    figures.forEach(([text, share], at) => {
      write(cells[at].children[0], text);
      gauge(cells[at].children[1], share);
    });
    styled(`badge ${node.state}`, cells[0].children[0]);
  });
}

/**
 * Lists the events that match the filter, newest first.
 * @param {ClusterEvents} answer
 */
function showEvents(answer) {
  latestEvents = answer;
  const wanted = field('event-filter').value.trim().toLowerCase();
  const events = answer.events.filter(({ kind, message }) => `${kind} ${message}`.toLowerCase().includes(wanted));
  const today = new Date(answer.now_ms).toDateString();
  const create = () => element('li', element('time'), element('span'), element('p'));
  each($('events'), events.slice(-EVENTS_SHOWN).reverse(), create, (line, { time_ms: ms, kind, severity, message }) => {
    const [[time, badge, text], date] = [line.children, new Date(ms)];
    const day = date.toLocaleDateString('en', { month: 'short', day: 'numeric' });
    write(time, date.toDateString() === today ? clock(ms, true) : `${day}, ${clock(ms, false)}`);
    time.setAttribute('title', date.toISOString());
    write(styled(`badge ${severity}`, badge), kind);
    write(text, message);
  });
  const older = events.length - EVENTS_SHOWN;
  const rest = older > 0 ? `${plural(older, 'older event')}: filter, or run larder events.` : '';
  write($('events-rest'), events.length > 0 ? rest : 'No events.');
}

$('event-filter').addEventListener('input', () => showEvents(latestEvents));
