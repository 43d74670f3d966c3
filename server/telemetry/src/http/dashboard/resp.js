// Commands and replies: RESP, and the notation of redis-cli.

/** @typedef {string} Bytes A string with one character for each byte, since keys and values need not be UTF-8. */
/**
 * A reply. A string's `length` exceeds that of its `text` if the node has cut it. `omitted` stands for the rest of a
 * reply that is too long.
 * @typedef {{ kind: 'status' | 'error' | 'integer' | 'string' | 'nil' | 'array' | 'omitted', text: Bytes, length: number, items: Reply[] }} Reply
 */

/** @type {Record<string, string>} */
const ESCAPES = { n: '\n', r: '\r', t: '\t', b: '\b', a: '\x07' };
const UTF8_DECODER = new TextDecoder('utf-8', { ignoreBOM: true });

/**
 * @param {Uint8Array} array
 * @returns {Bytes}
 */
function fromArray(array) {
  return Array.from(array, (byte) => String.fromCharCode(byte)).join('');
}

/**
 * @param {Bytes} data
 * @returns {Uint8Array<ArrayBuffer>}
 */
function toArray(data) {
  return Uint8Array.from(data, (byte) => byte.charCodeAt(0));
}

/**
 * @param {string} text
 * @returns {Bytes}
 */
function utf8(text) {
  return fromArray(new TextEncoder().encode(text));
}

/**
 * Bytes as text. Whatever is not UTF-8, is invisible, or changes the direction of the text is escaped.
 * @param {Bytes} data
 * @param {string} [kept] The control characters that stay as they are.
 * @returns {string}
 */
function readable(data, kept = '') {
  const escape = (/** @type {Bytes} */ part) => [...part].map((byte) => {
    const letter = Object.keys(ESCAPES).find((name) => ESCAPES[name] === byte);
    return `\\${letter ?? `x${byte.charCodeAt(0).toString(16).padStart(2, '0')}`}`;
  }).join('');
  return data.replace(/[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}|[^ -~]/g, (part) => {
    const character = part.length > 1 ? UTF8_DECODER.decode(toArray(part)) : '\ufffd';
    if (/[\p{Cc}\p{Cf}\p{Zl}\p{Zp}\ufffd]/u.test(character)) {
      return kept.includes(part) ? part : escape(part);
    }
    return character;
  });
}

/**
 * Bytes in double quotes, as the console reads them.
 * @param {Bytes} data
 * @returns {string}
 */
function quoted(data) {
  return `"${readable(data.replace(/["\\]/g, '\\$&'))}"`;
}

/**
 * A key's name: in quotes only if it could be mistaken for another without them.
 * @param {Bytes} key
 * @returns {string}
 */
function keyName(key) {
  const name = readable(key);
  return /^$|^[ "]| $|\\/.test(name) ? quoted(key) : name;
}

/**
 * Splits a line into arguments, as redis-cli does.
 * @param {string} line
 * @returns {Bytes[] | null} Null if a quote is not closed, or is not followed by a space.
 */
function splitLine(line) {
  const data = utf8(line).replace(/^[ \t]+/, '');
  const words = [...data.matchAll(/(?=[^ \t])([^ \t"']*)(?:"((?:[^"\\]|\\.)*)"|'((?:[^'\\]|\\'|\\(?!'))*)')?(?:[ \t]+|$)/gsy)];
  if (words.reduce((length, [word]) => length + word.length, 0) < data.length) {
    return null;
  }
  const unescape = (/** @type {Bytes} */ text) => text.replace(/\\(?:x([0-9a-fA-F]{2})|(.))/gs, (_, hex, letter) => (
    hex ? String.fromCharCode(parseInt(hex, 16)) : (ESCAPES[letter] ?? letter)
  ));
  return words.map(([, bare, double = '', single = '']) => bare + unescape(double) + single.replaceAll("\\'", "'"));
}

/**
 * @param {Bytes[]} words
 * @returns {Bytes}
 */
function encodeCommand(words) {
  return `*${words.length}\r\n${words.map((word) => `$${word.length}\r\n${word}\r\n`).join('')}`;
}

/**
 * Decodes RESP2, and the lines `&LENGTH` and `.` with which the node marks what it has cut.
 * @param {Bytes} data
 * @returns {Reply[]}
 */
function decodeReplies(data) {
  let [at, isOmitted] = [0, false];
  /** @returns {Reply} */
  const next = () => {
    const end = data.indexOf('\r\n', at);
    if (end < 0) {
      throw new Error('The reply is incomplete.');
    }
    const [mark, text] = [data[at], data.slice(at + 1, end)];
    /** @type {Reply} */
    const reply = { kind: 'nil', text: '', length: Number(text), items: [] };
    at = end + 2;
    switch (mark) {
      case '+': return { ...reply, kind: 'status', text };
      case '-': return { ...reply, kind: 'error', text };
      case ':': return { ...reply, kind: 'integer', text };
      case '&': return { ...next(), length: reply.length };
      case '.':
        isOmitted = true;
        return { ...reply, kind: 'omitted' };
      case '$':
        at += reply.length < 0 ? 0 : reply.length + 2;
        return reply.length < 0 ? reply : { ...reply, kind: 'string', text: data.slice(end + 2, at - 2) };
      case '*':
        while (reply.items.length < reply.length && !isOmitted) {
          reply.items.push(next());
        }
        return reply.length < 0 ? reply : { ...reply, kind: 'array' };
      default: throw new Error('The reply is not RESP.');
    }
  };
  const replies = [];
  while (at < data.length) {
    isOmitted = false;
    replies.push(next());
  }
  return replies;
}

/**
 * What follows a string that the node has cut.
 * @param {Reply} reply
 * @returns {string}
 */
function cutNote({ kind, text, length }) {
  return kind === 'string' && length > text.length ? ` … (${bytes(length)} in all)` : '';
}

/**
 * A reply as redis-cli prints it.
 * @param {Reply} reply
 * @returns {string}
 */
function formatReply(reply) {
  const width = String(reply.items.length).length;
  const item = (/** @type {Reply} */ inner, /** @type {number} */ at) => (
    `${String(at + 1).padStart(width)}) ${formatReply(inner).replaceAll('\n', `\n${' '.repeat(width + 2)}`)}`
  );
  switch (reply.kind) {
    case 'status': return readable(reply.text);
    case 'string': return quoted(reply.text) + cutNote(reply);
    case 'array': return reply.items.map(item).join('\n') || '(empty array)';
    case 'nil': return '(nil)';
    case 'omitted': return '(the rest of the reply is too long for this page)';
    default: return `(${reply.kind}) ${readable(reply.text)}`;
  }
}
