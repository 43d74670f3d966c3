// The console. Each command has its own connection, so the page keeps the database and an open transaction.

const TRANSCRIPT_MAX = 200;
/** Commands whose reply is text with lines, which redis-cli prints as it is. */
const PRINTED_RAW = /^(info|lolwut|client (list|info)|cluster (info|nodes)|(memory|latency) (doctor|graph|malloc-stats)|larder)( |$)/;
const CONFIRMED_FIRST = ['flushall', 'flushdb', 'shutdown'];

/** `queued` is the open transaction, `lines` what was entered, and `recalled` the index of the line being edited. */
const newTerminal = () => ({
  database: 0,
  queued: /** @type {Bytes[][] | null} */ (null),
  lines: /** @type {string[]} */ ([]),
  recalled: 0,
  idle: Promise.resolve(),
});
let terminal = newTerminal();

function resetConsole() {
  terminal = newTerminal();
  $('transcript').replaceChildren();
  field('command').value = '';
  showPrompt();
}

function showPrompt() {
  write($('prompt'), `db${terminal.database}${terminal.queued ? '(TX)' : ''}>`);
}

/**
 * Follows a SELECT that has succeeded.
 * @param {Bytes[]} words
 * @param {Reply | undefined} reply
 */
function followSelect([name, index], reply) {
  if (name.toLowerCase() === 'select' && reply?.kind === 'status') {
    terminal.database = Number(index);
  }
}

/**
 * Sends a transaction. The errors of queueing come before the reply to its last command.
 * @param {Bytes[][]} commands From MULTI to EXEC.
 * @returns {Promise<string>}
 */
async function runTransaction(commands) {
  const replies = await send(commands, { database: terminal.database });
  const last = replies[replies.length - 1];
  commands.slice(1, -1).forEach((words, at) => followSelect(words, last.items[at]));
  return replies.filter((reply) => reply.kind === 'error' || reply === last).map(formatReply).join('\n');
}

/**
 * @param {Bytes[]} words
 * @returns {Promise<string>} What to print.
 */
async function runCommand(words) {
  const [name, { queued }] = [words[0].toLowerCase(), terminal];
  if (CONFIRMED_FIRST.includes(name) && !(await confirmed('Run this command?', readable(words.join(' ')), 'Run'))) {
    return '(not sent)';
  }
  if (name === 'multi' && words.length === 1) {
    terminal.queued ??= [words];
    return queued ? '(error) ERR MULTI calls can not be nested' : '(commands are held in this page until EXEC)';
  }
  if (queued && (name === 'exec' || name === 'discard')) {
    terminal.queued = null;
    return name === 'exec' ? runTransaction([...queued, words]) : 'OK';
  }
  if (queued) {
    queued.push(words);
    return '(held)';
  }
  const [reply] = await send([words], { database: terminal.database });
  if (!reply) {
    return '(the node closed the connection)';
  }
  followSelect(words, reply);
  const isRaw = reply.kind === 'string' && PRINTED_RAW.test(words.slice(0, 2).join(' ').toLowerCase());
  return isRaw ? readable(reply.text.replaceAll('\r\n', '\n'), '\n\t').trimEnd() + cutNote(reply) : formatReply(reply);
}

/** @param {string} line */
async function runLine(line) {
  if (line.trim().toLowerCase() === 'clear') {
    $('transcript').replaceChildren();
    return;
  }
  const output = styled('waiting', element('pre', '…'));
  $('transcript').append(element('li', element('p', element('span', $('prompt').textContent ?? ''), ` ${line}`), output));
  if ($('transcript').children.length > TRANSCRIPT_MAX) {
    $('transcript').firstElementChild?.remove();
  }
  const words = splitLine(line);
  const failed = (/** @type {unknown} */ error) => `(error) ${reasonOf(error)}`;
  const text = words ? await runCommand(words).catch(failed) : failed('Invalid argument(s): check the quotes.');
  write(styled(text.startsWith('(error)') ? 'wrong' : '', output), text);
  showPrompt();
  $('screen').scrollTop = $('screen').scrollHeight;
}

onSubmit('entry', () => {
  const [mine, line] = [terminal, field('command').value];
  field('command').value = '';
  if (line.trim() !== '') {
    mine.recalled = mine.lines.push(line);
    // Lines run in order, and never as a user who has logged in since.
    mine.idle = mine.idle.then(() => (mine === terminal ? runLine(line) : undefined));
  }
});
$('command').addEventListener('keydown', (event) => {
  const step = { ArrowUp: -1, ArrowDown: 1 }[event.key];
  if (step) {
    event.preventDefault();
    terminal.recalled = Math.min(terminal.lines.length, Math.max(0, terminal.recalled + step));
    field('command').value = terminal.lines[terminal.recalled] ?? '';
  }
});
