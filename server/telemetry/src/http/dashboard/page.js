// Asks the node again and again, and shows what it says.

const PERIOD_MS = 1000;
/** The second answer comes soon, since rates need two. */
const FIRST_PERIOD_MS = 250;
const TIMEOUT_MS = 5000;
const CHART_SECONDS = 300;

/** The overviews of the last seconds, oldest first. */
let seen = [];
let lostAt = null;
let timer = null;
let asking = false;
const nodeChart = new Chart($('chart-node'), SCALES.commands_per_second);

function show(overview) {
  if (seen.length > 0 && seen[0].version !== overview.version) {
    // The node was upgraded, and this page with it.
    location.reload();
    return;
  }
  const isRecent = (earlier) => continues(overview, earlier) && overview.now_ms - earlier.now_ms <= WINDOW_MS;
  seen = [...seen.filter(isRecent), overview];
  const [always, lately] = [span(overview), seen.length > 1 ? span(overview, seen[0]) : null];
  showNode(overview);
  showFigures(overview, always, lately);
  showCluster(overview.cluster);
  showTransactions(overview.transactions);
  showCommands(lately ?? always);
  showDatabases(overview);
  refreshCluster(overview);
  lookForKeys(overview.names_keys);
}

function showNode({ cluster, version, uptime_seconds: uptime, warnings, notes, commands_per_second: rates }) {
  const me = cluster.nodes.find((node) => node.id === cluster.me);
  const address = me?.client ?? location.host;
  document.title = `${address} – Larder`;
  write($('address'), address);
  const facts = [me?.no ? `Node ${me.no}` : 'Not in a cluster yet', `version ${version}`, `up for ${age(uptime)}`];
  write($('facts'), `${facts.join(', ')}, ${cluster.ready ? 'ready' : 'not ready'}`);
  list($('warnings'), warnings);
  list($('notes'), notes);
  write($('rate'), rates.length > 0 ? number(rates.at(-1)) : NOTHING);
  const values = [...Array(Math.max(0, CHART_SECONDS - rates.length)).fill(null), ...rates];
  nodeChart.show({ startMs: Date.now() - values.length * 1000, stepMs: 1000, values });
}

function showFigures({ counters, memory, clients, saves }, always, lately) {
  const time = (share) => (lately ? duration(percentile(lately.commands, share)) : NOTHING);
  const sinceStart = (value, text) => (Number.isFinite(value) ? `${text(value)} since startup` : 'none since startup');
  const timeSinceStart = (share) => sinceStart(percentile(always.commands, share), duration);
  const limited = memory.max > 0;
  const share = memory.used / memory.max;
  const figures = [
    { name: 'Hit ratio', value: percent(lately?.hitRatio()), note: sinceStart(always.hitRatio(), percent) },
    { name: 'p50 latency', value: time(0.5), note: timeSinceStart(0.5) },
    { name: 'p99 latency', value: time(0.99), note: timeSinceStart(0.99) },
    { name: 'Clients', value: number(clients.connected), note: `limit ${number(clients.max)}` },
    {
      name: 'Memory',
      value: bytes(memory.used),
      filled: limited ? share : undefined,
      alarm: limited && share >= 1 && memory.policy === 'noeviction',
      note: limited ? `${percent(share)} of ${bytes(memory.max)}, ${memory.policy}` : 'no limit',
    },
    { name: 'Last checkpoint', ...saved(saves) },
    ...[['Evicted', 'evicted'], ['Expired', 'expired']].map(([name, counter]) => ({
      name,
      value: lately ? `${rate(lately.perSecond(counter))} / s` : NOTHING,
      note: `${number(counters[counter])} since startup`,
    })),
  ];
  showTiles($('figures'), figures);
}

/** When the node last saved its items, and what that leaves out. */
function saved({ on, under_way: underWay, seconds_ago: ago, failed, changes, loaded_percent: loaded }) {
  const unsaved = `${plural(changes, 'change')} ${ago === null ? 'so far' : 'since'}`;
  if (loaded !== null) {
    return { value: 'Loading', note: `${loaded} % loaded` };
  }
  if (failed) {
    return { value: 'Failed', note: `${unsaved}; see the log`, alarm: true };
  }
  if (underWay) {
    return { value: 'Saving', note: unsaved };
  }
  const value = ago === null ? 'Not yet' : `${age(ago)} ago`;
  return { value: on || ago !== null ? value : 'Off', note: on ? unsaved : 'in memory only' };
}

function showDatabases({ databases, cluster }) {
  table($('databases'), databases.map(({ database, keys, expires }) => [database, number(keys), number(expires)]));
  const held = cluster.nodes.find((node) => node.id === cluster.me)?.copies ?? 0;
  const place = held < cluster.partitions.length ? `In the ${plural(held, 'partition')} of this node.` : '';
  write($('databases-rest'), databases.length > 0 ? place : 'No keys.');
}

const COMMANDS_SHOWN = 8;

function showCommands({ commands, seconds }) {
  const called = commands.filter((command) => command.calls > 0);
  called.sort((one, other) => other.calls - one.calls || one.name.localeCompare(other.name));
  const row = (command) => [
    command.name.replace('|', ' ').toUpperCase(),
    rate(command.calls / seconds),
    duration(percentile([command], 0.5)),
    duration(percentile([command], 0.99)),
  ];
  table($('commands'), called.slice(0, COMMANDS_SHOWN).map(row));
  const rest = called.length - COMMANDS_SHOWN;
  write($('commands-rest'), (rest > 0 && `and ${number(rest)} more`) || (called.length > 0 ? '' : 'None in the last seconds.'));
}

/** What the page is doing: asking, live, lost, or waiting for a token. */
function turn(state, text) {
  document.body.className = state;
  write($('connection'), text);
}

/** Whether the node wants the login of a user, since it has no token; and why it has refused the last request. */
let refusal = { wantsLogin: false, isFinal: false, reason: '' };
/** The name and password that open the data of such a node. They are kept only in memory. */
let viewer = null;

function tokenHeaders() {
  if (viewer !== null) {
    return { authorization: `Basic ${btoa(utf8(`${viewer.name}:${viewer.password}`))}` };
  }
  const token = sessionStorage.getItem('token');
  // As the password of basic authentication, a token may have any characters.
  return token === null ? {} : { authorization: `Basic ${btoa(utf8(`:${token}`))}` };
}

/** What the node answers at a path; null if it wants a token or a login. */
async function ask(path) {
  const answer = await fetch(path, { headers: tokenHeaders(), cache: 'no-store', signal: AbortSignal.timeout(TIMEOUT_MS) });
  const wantsLogin = answer.headers.get('www-authenticate') === 'Login' && answer.status < 500;
  if (answer.status === 401 || wantsLogin) {
    refusal = { wantsLogin, isFinal: answer.status !== 401, reason: await answer.text() };
    return null;
  }
  if (!answer.ok) {
    throw new Error(`HTTP status ${answer.status}`);
  }
  return answer.json();
}

async function look() {
  clearTimeout(timer);
  if (asking) {
    return;
  }
  asking = true;
  const overview = await ask('status.json').catch(() => undefined);
  asking = false;
  if (overview === null) {
    askForToken();
    return;
  }
  // Nobody looks at a hidden page, so it asks for nothing.
  if (!document.hidden) {
    timer = setTimeout(look, seen.length === 0 ? FIRST_PERIOD_MS : PERIOD_MS);
  }
  if (overview === undefined) {
    lostAt ??= new Date();
    document.title = document.title.replace(/^(Lost: )?/, 'Lost: ');
    turn('lost', `No answer since ${lostAt.toLocaleTimeString()}, retrying`);
    return;
  }
  lostAt = null;
  document.querySelector('main').hidden = false;
  turn('live', 'Live');
  if (viewer?.isNew) {
    viewer.isNew = false;
    logIn(viewer.name, viewer.password);
  }
  show(overview);
}

function askForToken() {
  const { wantsLogin, isFinal, reason } = refusal;
  const wasWrong = wantsLogin ? viewer !== null || isFinal : sessionStorage.getItem('token') !== null;
  sessionStorage.removeItem('token');
  viewer = null;
  document.querySelector('main').hidden = true;
  $('token').hidden = false;
  for (const part of $('token').querySelectorAll('[data-for]')) {
    part.hidden = part.dataset.for !== (wantsLogin ? 'login' : 'token');
  }
  // A password must not cross the network in plaintext.
  $('token-text').disabled = isFinal;
  turn('', wantsLogin ? 'Waiting for a login' : 'Waiting for the token');
  write($('token-wrong'), wasWrong ? (wantsLogin ? reason : 'Wrong token for this node.') : '');
  $('token-text').focus();
}

$('token').addEventListener('submit', (event) => {
  event.preventDefault();
  if (refusal.wantsLogin) {
    viewer = { name: $('token-name').value || 'default', password: $('token-text').value, isNew: true };
  } else {
    sessionStorage.setItem('token', $('token-text').value);
  }
  $('token-text').value = '';
  $('token').hidden = true;
  look();
});
$('logout').addEventListener('click', () => {
  if (viewer !== null) {
    viewer = null;
    look();
  }
});
$('nodes').addEventListener('pointerover', (event) => pointAtBand($('ring'), event.target.closest('tr')?.dataset.no));
$('nodes').addEventListener('pointerleave', () => pointAtBand($('ring')));
$('partitions').addEventListener('toggle', () => seen.length > 0 && showCluster(seen.at(-1).cluster));
window.addEventListener('hashchange', () => $('token').hidden && look());
document.addEventListener('visibilitychange', () => !document.hidden && $('token').hidden && look());
showPrompt();
showView();
look();
