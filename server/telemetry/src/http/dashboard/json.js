// Lays JSON out by its tokens. Nothing is parsed and written again, so numbers, escapes and the order of members stay.

/** A string may lack its end, at the end of a page. The group is its closing quote. */
const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*("?)|\{[ \t\r\n]*\}|\[[ \t\r\n]*\]|[{}[\],:]|[^ \t\r\n"{}[\],:]+/gs;
const INDENTS_MAX = 32;

/** @typedef {{ offset: number, depth: number, isInString: boolean }} TextPosition */
/** @typedef {{ kind: '' | 'name' | 'text' | 'literal', text: Bytes }} JsonPiece */

/** @type {TextPosition} */
const TEXT_START = { offset: 0, depth: 0, isInString: false };

/**
 * Whether a value is a JSON object or array, or begins like one if only its beginning is at hand.
 * @param {Bytes} data
 * @param {boolean} isWhole
 * @returns {boolean}
 */
function isJson(data, isWhole) {
  if (!/^[ \t\r\n]*[[{]/.test(data)) {
    return false;
  }
  if (!isWhole) {
    const tokens = data.match(JSON_TOKEN) ?? [];
    return tokens.slice(0, -1).every((token) => /^["{}[\],:]|^(true|false|null|-?\d+(\.\d+)?([eE][-+]?\d+)?)$/.test(token));
  }
  try {
    JSON.parse(data);
    return true;
  } catch {
    return false;
  }
}

/**
 * Indents the part of a text that begins at `from`. Unless it is the last one, it ends at a comma if there is one.
 * @param {Bytes} part
 * @param {TextPosition} from
 * @param {boolean} isLast
 * @returns {{ pieces: JsonPiece[], end: TextPosition }}
 */
function indentJson(part, from, isLast) {
  const opening = from.isInString ? '"' : '';
  // An escape is not divided from its backslash.
  const data = opening + part.replace(/\\.?/gs, (escape) => (escape.length === 2 || isLast ? escape : ''));
  const tokens = [...data.matchAll(JSON_TOKEN)];
  const comma = isLast ? -1 : tokens.findLastIndex(([token]) => token === ',');
  tokens.length = comma < 0 ? tokens.length : comma + 1;
  let { depth } = from;
  const indent = () => '  '.repeat(Math.max(0, Math.min(depth, INDENTS_MAX)));
  /** @type {JsonPiece[]} */
  const pieces = [{ kind: '', text: from.isInString ? '' : indent() }];
  tokens.forEach(([token], at) => {
    if (token[0] === '"') {
      pieces.push({ kind: tokens[at + 1]?.[0] === ':' ? 'name' : 'text', text: token.slice(at === 0 ? opening.length : 0) });
    } else if (['{', '[', ','].includes(token)) {
      depth += token === ',' ? 0 : 1;
      pieces.push({ kind: '', text: at === comma ? token : `${token}\n${indent()}` });
    } else if (['}', ']'].includes(token)) {
      depth -= 1;
      pieces.push({ kind: '', text: `\n${indent()}${token}` });
    } else {
      pieces.push({ kind: /^[:[{]/.test(token) ? '' : 'literal', text: token === ':' ? ': ' : token });
    }
  });
  const length = comma < 0 ? data.length : tokens[comma].index + 1;
  return { pieces, end: { offset: from.offset + length - opening.length, depth, isInString: tokens.at(-1)?.[1] === '' } };
}

/**
 * JSON on one line.
 * @param {Bytes} data
 * @param {string} space What follows each comma and colon.
 * @returns {Bytes}
 */
function joinJson(data, space) {
  return (data.match(JSON_TOKEN) ?? []).map((token) => ([',', ':'].includes(token) ? token + space : token)).join('');
}
