/* Makes Lua 5.1 hash every byte of a string, as Redis's Lua does. It is included before each of Lua's files.
 *
 * lstring.c hashes every `step`th byte, and Lua interns all strings. So long strings that differ in few bytes collide,
 * and making n of them takes time in proportion to n squared.
 *
 * That file alone defines `lstring_c`, as nothing. There, `step` becomes a name that ends in its line number: line 78
 * declares a variable that is never read, and the loop on line 80 gets the constant below. If these lines move, the
 * build fails. In other files, `step` is only renamed.
 */
#define LARDER_PASTE_FILE(mark) larder_step_##mark
#define LARDER_BY_FILE(mark) LARDER_PASTE_FILE(mark)
#define LARDER_PASTE_LINE(line) larder_step_on_line_##line
#define LARDER_BY_LINE(line) LARDER_PASTE_LINE(line)

#define step LARDER_BY_FILE(lstring_c)
#define larder_step_ LARDER_BY_LINE(__LINE__)
enum { larder_step_on_line_80 = 1 };
