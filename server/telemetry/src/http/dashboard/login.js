// The user who has logged in, and requests in that user's name. The password is kept only in this page's memory.

/** @typedef {{ name: string, headers: Record<string, string> }} Login */
/** @typedef {'run' | 'permitted' | 'locate' | 'sample' | 'count' | 'edit'} Operation See the server's `app::console`. */
/** @typedef {{ database?: number, stringBytes?: number, stringOffset?: number, operation?: Operation, user?: Login | null }} SendOptions */

/** The node gives up after 10 seconds, and says so. */
const COMMANDS_TIMEOUT_MS = 15_000;

/** @type {Login | null} */
let login = null;

/**
 * Runs commands in order on one connection, and returns their replies. Throws if the node refuses the request.
 * @param {Bytes[][]} commands
 * @param {SendOptions} [options]
 * @returns {Promise<Reply[]>}
 */
async function send(commands, { database = 0, stringBytes, stringOffset, operation, user = login } = {}) {
  const before = login;
  if (user === null) {
    throw new Error('Log in first.');
  }
  const headers = {
    ...tokenHeaders(),
    ...user.headers,
    'content-type': operation ? `application/x-resp-${operation}` : 'application/x-resp',
    'larder-database': String(database),
    ...(stringBytes === undefined ? {} : { 'larder-string-bytes': String(stringBytes) }),
    ...(stringOffset ? { 'larder-string-offset': String(stringOffset) } : {}),
  };
  const body = toArray(commands.map(encodeCommand).join(''));
  const signal = AbortSignal.timeout(COMMANDS_TIMEOUT_MS);
  // Under the page's own referrer policy, some browsers would send `Origin: null`.
  const answer = await fetch('commands', { method: 'POST', headers, body, signal, referrerPolicy: 'same-origin' }).catch(() => {
    throw new Error('The node does not answer. A write may still take effect.');
  });
  const data = fromArray(new Uint8Array(await answer.arrayBuffer()));
  if (login !== before) {
    throw new Error('The user has logged out.');
  }
  if (answer.ok) {
    return decodeReplies(data);
  }
  const reason = readable(data.trim()) || `HTTP status ${answer.status}`;
  if (answer.status === 403 && login !== null) {
    // The password has changed, or the user is disabled.
    changeUser(null, reason);
  }
  throw new Error(reason);
}

/**
 * @param {unknown} error
 * @returns {string}
 */
function reasonOf(error) {
  return error instanceof Error ? error.message : String(error);
}

/**
 * Logs in or out, and clears all that the previous user has seen.
 * @param {Login | null} user
 * @param {string} [reason]
 */
function changeUser(user, reason = '') {
  login = user;
  $('account').hidden = user === null;
  write($('user'), user?.name ?? '');
  write($('login-wrong'), reason);
  resetBrowser();
  resetConsole();
  showView();
}

/**
 * @param {string} name
 * @param {string} password
 */
async function logIn(name, password) {
  const isAnonymous = name === 'default' && password === '';
  /** @type {Login} */
  const user = { name, headers: isAnonymous ? {} : { 'larder-login': `${btoa(utf8(name))}:${btoa(utf8(password))}` } };
  field('login-password').value = '';
  write($('login-wrong'), '');
  try {
    await send([], { user });
    changeUser(user);
  } catch (error) {
    write($('login-wrong'), reasonOf(error));
  }
}

onSubmit('view-login', () => logIn(field('login-name').value || 'default', field('login-password').value));
$('logout').addEventListener('click', () => changeUser(null));
