// The key browser's edits. A value is replaced only if it is still the one that the user has seen.

/** @typedef {{ label: string, value?: Bytes, isLong?: boolean }} EditorField */
/** @typedef {{ read: Bytes[], reply: Bytes }} Condition The reply is in RESP. */

const CONFLICT = 'Nothing was saved: the value has changed or is gone since it was shown. Copy your text, and cancel to see the current value.';
/** With the old value, a request stays within the node's limit. */
const EDITED_BYTES_MAX = 524_288;
/** @type {Record<string, number>} */
const TTL_UNITS = { '': 1, s: 1, m: 60, min: 60, h: 3600, d: 86_400 };
/** The writes of this page, with the number of their arguments after the key, for asking whether they are permitted. */
const WRITES = {
  DEL: 0, EXPIRE: 1, SET: 1, 'CACHE.REPLACE': 2, 'JSON.SET': 2, HSET: 2, HSETEX: 4, HDEL: 1, HEXPIRE: 4,
  LSET: 2, RPUSH: 1, SADD: 1, SREM: 1, ZADD: 2, ZREM: 1, XDEL: 1,
};

/**
 * @param {ListedKey} listed
 * @returns {Promise<Set<string>>}
 */
async function permittedWrites({ key, database }) {
  const commands = Object.entries(WRITES).map(([name, count]) => [name, key, ...Array(count).fill('1')]);
  const replies = await send(commands, { database, operation: 'permitted' });
  return new Set(commands.filter((_, at) => replies[at].text === '1').map(([name]) => name));
}

/**
 * @param {string} text
 * @returns {Bytes}
 */
function unescaped(text) {
  return utf8(text).replace(/\\(?:x([0-9a-fA-F]{2})|([nrtba\\]))?/g, (_, hex, letter) => {
    if (!hex && !letter) {
      throw new Error('A backslash must begin an escape, such as \\xff, \\r or \\\\.');
    }
    return hex ? String.fromCharCode(parseInt(hex, 16)) : (ESCAPES[letter] ?? letter);
  });
}

function closeEditor() {
  document.onkeydown = null;
  /** @type {HTMLDialogElement} */ ($('editor')).close();
  ['editor-subject', 'editor-fields', 'editor-wrong'].forEach((id) => $(id).replaceChildren());
}

/**
 * Opens the editor, which stays open until `save` succeeds or the user cancels.
 * @param {OpenKey} shown
 * @param {{ title: string, note?: string, fields: EditorField[], save: (values: Bytes[]) => Promise<unknown> }} form
 */
function openEditor(shown, { title, note = '', fields, save }) {
  // A text field would change carriage returns and whatever is not UTF-8.
  const isEscaped = fields.some(({ value = '' }) => utf8(readable(value, '\n\t')) !== value);
  const texts = fields.map(({ value = '' }) => readable(isEscaped ? value.replaceAll('\\', '\\\\') : value, '\n\t'));
  const inputs = fields.map(({ isLong }, at) => (
    Object.assign(styled('data', element(isLong ? 'textarea' : 'input')), { value: texts[at], spellcheck: false, autocapitalize: 'off' })
  ));
  const isChanged = () => inputs.some((input, at) => input.value !== texts[at]);
  const finish = () => {
    if (inputs[0].isConnected) {
      closeEditor();
      loadKey(shown);
    }
  };
  const part = shown.type === DOCUMENT ? shown.filter || null : shown.item;
  field('editor-save').disabled = false;
  write($('editor-title'), title);
  write($('editor-subject'), keyAddress(shown) + (part === null ? '' : ` › ${keyName(part)}`));
  write($('editor-note'), `${isEscaped ? 'Write a byte as \\xNN, and a backslash as \\\\. ' : ''}${note}`);
  write($('editor-wrong'), '');
  $('editor-fields').replaceChildren(...fields.map(({ label }, at) => element('label', label, inputs[at])));
  $('editor-cancel').onclick = finish;
  $('editor').oncancel = finish;
  // Escape discards neither text nor the outcome of a write. A page can prevent only the first `cancel` event.
  document.onkeydown = (event) => {
    if (event.key === 'Escape' && (isChanged() || field('editor-cancel').disabled)) {
      event.preventDefault();
    }
  };
  $('editor-form').onsubmit = async (event) => {
    event.preventDefault();
    write($('editor-wrong'), '');
    field('editor-save').disabled = true;
    field('editor-cancel').disabled = true;
    try {
      const values = inputs.map(({ value }) => (isEscaped ? unescaped(value) : utf8(value)));
      await save(values);
      finish();
    } catch (error) {
      const reason = reasonOf(error).replace(/^NOPERM .*'(watch|multi)'.*/, '$&. This edit needs +@transaction.');
      const isUncertain = /^UNCERTAIN|may still take effect/.test(reason);
      write($('editor-wrong'), isUncertain ? `Copy your text, and cancel to see whether it was saved. ${reason}` : reason);
      field('editor-save').disabled = isUncertain;
    }
    field('editor-cancel').disabled = false;
  };
  /** @type {HTMLDialogElement} */ ($('editor')).showModal();
  inputs[0].setSelectionRange(0, fields[0].isLong ? 0 : texts[0].length);
  inputs[0].scrollTop = 0;
}

/**
 * Runs a write, atomically with its conditions. Throws `conflict` if one of them fails, or if the write replies null.
 * @param {ListedKey} listed
 * @param {Bytes[]} command
 * @param {Condition[]} [conditions]
 * @param {string} [conflict]
 * @returns {Promise<Reply>}
 */
async function writeKey({ key, database }, command, conditions = [], conflict = CONFLICT) {
  if (command.some((word) => word.length > EDITED_BYTES_MAX)) {
    throw new Error(`This page saves values of up to ${bytes(EDITED_BYTES_MAX)}.`);
  }
  const lists = [[key, ...conditions.map(({ reply }) => reply)], ...conditions.map(({ read }) => read), command];
  const [outer] = await (conditions.length > 0 ? send(lists, { database, operation: 'edit' }) : send([command], { database }));
  const reply = checked(outer.items[0] ?? outer);
  if (reply.kind === 'nil') {
    throw new Error(conflict);
  }
  return reply;
}

/**
 * @param {Bytes[]} read
 * @param {Bytes} text
 * @returns {Condition}
 */
function stillReturns(read, text) {
  return { read, reply: `$${text.length}\r\n${text}\r\n` };
}

/**
 * The commands that can replace the shown text, the best first.
 * @param {OpenKey} shown
 * @returns {string[]}
 */
function textWriters({ type, details }) {
  if (type === 'string') {
    // SET would drop tags and flags.
    return ['CACHE.REPLACE', ...(details && details.tags + details.flags > 0 ? [] : ['SET'])];
  }
  return { hash: ['HSETEX', 'HSET'], list: ['LSET'] }[type] ?? ['JSON.SET'];
}

/**
 * @param {OpenKey} shown
 * @param {Bytes} stored
 * @param {Bytes} value
 * @returns {Promise<Reply>}
 */
function saveText(shown, stored, value) {
  const [{ key }, item, unchanged] = [shown, shown.item ?? '', stillReturns(textCommand(shown), stored)];
  const name = textWriters(shown).find((writer) => shown.permitted.has(writer));
  switch (name) {
    case 'CACHE.REPLACE':
      return writeKey(shown, [name, key, stored, value]).catch((error) => (
        /^ERR unknown command/.test(reasonOf(error)) ? saveBySet(shown, stored, value) : Promise.reject(error)
      ));
    case 'SET': return saveBySet(shown, stored, value);
    case 'HSETEX': return writeKey(shown, [name, key, 'KEEPTTL', 'FIELDS', '1', item, value], [unchanged]);
    case 'HSET': {
      const lacksTtl = { read: ['HPTTL', key, 'FIELDS', '1', item], reply: '*1\r\n:-1\r\n' };
      const conflict = 'Nothing was saved: the field has changed, or it has a TTL, which only HSETEX can keep.';
      return writeKey(shown, [name, key, item, value], [unchanged, lacksTtl], conflict);
    }
    case 'LSET': return writeKey(shown, [name, key, item, value], [unchanged]);
    default: return writeKey(shown, ['JSON.SET', key, shown.filter || '$', value, 'XX'], [unchanged]);
  }
}

/**
 * For a user without CACHE.REPLACE, or a cluster whose upgrade is not finished.
 * @param {OpenKey} shown
 * @param {Bytes} stored
 * @param {Bytes} value
 * @returns {Promise<Reply>}
 */
async function saveBySet(shown, stored, value) {
  const question = 'Save with SET? If the key has tags or memcached flags, it loses them, and invalidations by tag miss it.';
  if (shown.details === null && !(await confirmed(question, keyAddress(shown), 'Save with SET'))) {
    throw new Error('Nothing was saved.');
  }
  return writeKey(shown, ['SET', shown.key, value, 'IFEQ', stored, 'KEEPTTL']);
}

/**
 * JSON on one line is indented for the edit, and saved in its old style.
 * @param {OpenKey} shown
 * @param {LoadedText} text
 */
function editText(shown, { head, stored, isJson: looksLikeJson }) {
  const asJson = looksLikeJson && !wantsRawText;
  const space = ['', ' '].find((one) => asJson && joinJson(head, one) === head);
  const value = space === undefined ? head : indentJson(head, TEXT_START, true).pieces.map(({ text }) => text).join('');
  openEditor(shown, {
    title: 'Edit value',
    note: 'The TTL stays.',
    fields: [{ label: asJson ? 'JSON' : 'Value', value, isLong: true }],
    save: ([edited]) => {
      if (asJson) {
        JSON.parse(UTF8_DECODER.decode(toArray(edited)));
      }
      return saveText(shown, stored, space === undefined ? edited : joinJson(edited, space));
    },
  });
}

/**
 * @param {OpenKey} shown
 * @param {Reply} ttl In milliseconds.
 * @param {Bytes | null} item A field of a hash, or null for the key.
 */
function editTtl(shown, ttl, item) {
  const [family, fields] = item === null ? ['', []] : ['H', ['FIELDS', '1', item]];
  openEditor(shown, {
    title: item === null ? 'Edit the key’s TTL' : 'Edit the field’s TTL',
    note: 'Seconds, or a time such as 15m, 2h or 7d. Empty for no TTL.',
    fields: [{ label: 'TTL', value: Number(ttl.text) >= 0 ? String(Math.ceil(Number(ttl.text) / 1000)) : '' }],
    save: async ([text]) => {
      if (text.trim() === '') {
        await writeKey(shown, [`${family}PERSIST`, shown.key, ...fields]);
        return;
      }
      const [, count, unit] = text.trim().match(/^(\d{1,10}) ?(s|m|min|h|d|)$/) ?? [];
      if (!(Number(count) > 0)) {
        throw new Error('Enter a whole number above 0, with s, m, h or d if you like.');
      }
      if ((await writeKey(shown, [`${family}EXPIRE`, shown.key, String(Number(count) * TTL_UNITS[unit]), ...fields])).text !== '1') {
        throw new Error('Nothing was saved: it no longer exists.');
      }
    },
  });
}

/**
 * @param {OpenKey} shown
 * @param {Bytes} member
 * @param {Bytes} score
 */
function editScore(shown, member, score) {
  openEditor(shown, {
    title: 'Edit score',
    fields: [{ label: `Score of ${keyName(member)}`, value: score }],
    save: ([edited]) => writeKey(shown, ['ZADD', shown.key, edited.trim(), member], [stillReturns(['ZSCORE', shown.key, member], score)]),
  });
}

/**
 * Adds an element. It neither overwrites one, nor brings an expired key back without its TTL.
 * @param {OpenKey} shown
 * @param {string} unit
 * @param {Adder} adder
 */
function addElement(shown, unit, { command, fields, absent }) {
  const { key } = shown;
  openEditor(shown, {
    title: `Add ${unit}`,
    fields,
    save: (values) => {
      const conditions = [{ read: ['EXISTS', key], reply: ':1\r\n' }, ...(absent ? [absent(key, values)] : [])];
      return writeKey(shown, [command, key, ...values], conditions, `Nothing was saved: ${absent ? `this ${unit} exists already, or ` : ''}the key is gone.`);
    },
  });
}

$('editor').addEventListener('keydown', (event) => {
  if (event.key === 'Enter' && (event.ctrlKey || event.metaKey)) {
    event.preventDefault();
    $('editor-save').click();
  }
});
