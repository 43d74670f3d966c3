// The key browser's view of one text: a string, a JSON document, or an element of a hash or list.

const TEXT_PAGE_BYTES = 16_384;
/** The longest string that the node returns whole. Only a whole text can be edited. */
const TEXT_BYTES_MAX = 262_144;
/** The node copies all that a path selects, so a larger document is not read unasked. */
const DOCUMENT_BYTES_UNASKED = 16 << 20;

/**
 * `head` is the text's beginning, or all of it. `stored` is the reply that an edit expects to find again. `chunk` is
 * what was read last.
 * @typedef {{ head: Bytes, length: number, stored: Bytes, chunk?: { offset: number, text: Bytes }, isJson: boolean, matches: number }} LoadedText
 */

let wantsRawText = false;

/**
 * The command that returns the text of a document or an element.
 * @param {OpenKey} shown
 * @returns {Bytes[]}
 */
function textCommand({ key, type, item, filter }) {
  return item === null ? ['JSON.GET', key, ...(filter ? [filter] : [])] : [type === 'hash' ? 'HGET' : 'LINDEX', key, item];
}

/**
 * @param {OpenKey} shown
 * @param {number} offset
 * @param {number} count
 * @returns {Promise<{ text: Bytes, length: number }>} A part, and the length of the whole.
 */
async function readText(shown, offset, count) {
  const { key, database } = shown;
  if (shown.type === 'string') {
    const commands = [['GETRANGE', key, String(offset), String(offset + count - 1)], ['STRLEN', key], ['TYPE', key]];
    const [{ text }, length, type] = (await browse(commands, { database })).map(checked);
    if (type.text === 'none') {
      throw new Error('This key no longer exists.');
    }
    // The string may change between the two commands.
    return { text, length: offset === 0 && text.length < count ? text.length : Math.max(Number(length.text), text.length) };
  }
  const [reply] = await browse([textCommand(shown)], { database, stringOffset: offset, stringBytes: count });
  if (checked(reply).kind === 'nil') {
    throw new Error('This value no longer exists.');
  }
  return reply;
}

/**
 * @param {OpenKey} shown
 * @returns {Promise<LoadedText>}
 */
async function loadText(shown) {
  const hasPath = shown.type === DOCUMENT && shown.filter !== '';
  if (hasPath && !shown.filter.startsWith('$')) {
    throw new Error('A path begins with $, as in $.items[0].');
  }
  if (shown.type === DOCUMENT && !hasPath && shown.bytes > DOCUMENT_BYTES_UNASKED) {
    throw new Error(`This document takes ${bytes(shown.bytes)}. Enter a path to see a part, or $ to read all of it.`);
  }
  const { text, length } = await readText(shown, 0, TEXT_BYTES_MAX);
  const isWhole = text.length === length;
  const loaded = { head: text, length, stored: text, isJson: shown.type === DOCUMENT || isJson(text, isWhole), matches: 1 };
  if (!hasPath || !isWhole) {
    return loaded;
  }
  const matches = JSON.parse(text).length;
  return matches === 1 ? { ...loaded, head: text.slice(1, -1), length: length - 2 } : { ...loaded, matches };
}

/**
 * @param {OpenKey} shown
 * @param {LoadedText} text
 * @param {TextPosition} from
 * @returns {Promise<Page>}
 */
async function textPage(shown, text, from) {
  const count = Math.min(TEXT_PAGE_BYTES + 3, text.length - from.offset);
  const chunk = text.chunk && text.chunk.offset <= from.offset ? text.chunk : { offset: 0, text: text.head };
  let data = chunk.text.slice(from.offset - chunk.offset).slice(0, count);
  if (data.length < count) {
    const part = await readText(shown, from.offset, TEXT_BYTES_MAX);
    if (part.length !== text.length) {
      throw new Error('The value has changed since its first page. Refresh to read it again.');
    }
    text.chunk = { offset: from.offset, text: part.text };
    data = part.text.slice(0, count);
  }
  // A page does not end within a character.
  data = data.slice(0, TEXT_PAGE_BYTES) + (data.slice(TEXT_PAGE_BYTES).match(/^[\x80-\xbf]+/)?.[0] ?? '');
  const offset = from.offset + data.length;
  const { pieces, end } = text.isJson && !wantsRawText
    ? indentJson(data, from, offset >= text.length)
    : { pieces: [{ kind: '', text: data }], end: { ...from, offset } };
  const content = styled('data', element('pre'));
  for (const piece of pieces) {
    const visible = readable(piece.text, '\n\t');
    content.append(piece.kind ? styled(`json-${piece.kind}`, element('span', visible)) : visible);
  }
  const note = `bytes ${number(from.offset + 1)}–${number(end.offset)} of ${number(text.length)}`;
  return { content, note, next: end.offset < text.length ? () => textPage(shown, text, end) : null };
}

/**
 * @param {OpenKey} shown
 * @returns {Promise<ValueView>}
 */
async function textView(shown) {
  const text = await loadText(shown);
  const layouts = ['Formatted', 'Raw'].map((label) => {
    const button = actionButton(label, () => {
      wantsRawText = label === 'Raw';
      loadKey(shown);
    });
    return Object.assign(button, { ariaPressed: String(wantsRawText === (label === 'Raw')) });
  });
  const isCut = text.head.length < text.length;
  const tooLong = `Values over ${bytes(TEXT_BYTES_MAX)} are read-only.${shown.type === DOCUMENT ? ' Enter a path to edit a part.' : ''}`;
  const obstacle = isCut ? tooLong : text.matches === 1 ? '' : `The path has ${plural(text.matches, 'match', 'matches')}.`;
  const edit = actionButton('Edit', () => editText(shown, text), textWriters(shown).some((name) => shown.permitted.has(name)));
  const tools = [
    ...(shown.item === null ? [] : await itemTools(shown, shown.item)),
    ...(text.isJson ? [styled('switch', element('span', ...layouts))] : []),
    obstacle ? styled('note', element('span', obstacle)) : edit,
  ];
  return { tools, size: plural(text.length, 'byte'), pages: [() => textPage(shown, text, TEXT_START)] };
}

/**
 * The way back from an element to its collection, and a field's own TTL.
 * @param {OpenKey} shown
 * @param {Bytes} item
 * @returns {Promise<HTMLElement[]>}
 */
async function itemTools(shown, item) {
  const tools = [actionButton('Back', () => loadKey({ ...shown, item: null })), styled('data item', element('span', keyName(item)))];
  if (shown.type === 'hash') {
    const [{ items: [ttl] }] = await browse([['HPTTL', shown.key, 'FIELDS', '1', item]], { database: shown.database });
    tools.push(...(ttl ? [actionButton(`Field TTL: ${ttlText(ttl)}`, () => editTtl(shown, ttl, item), shown.permitted.has('HEXPIRE'))] : []));
  }
  return tools;
}
