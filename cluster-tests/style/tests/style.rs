//! The rules of the source tree that neither rustfmt nor clippy checks: sizes, vocabulary, links and layering.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

const FUNCTION_LINES_MAX: usize = 70;
const FILE_LINES_MAX: usize = 650;
const COMMENT_COLUMNS_MAX: usize = 120;
const PAGE_WORDS_MAX: usize = 1800;
const IMPL_FILES_MAX: usize = 8;
/// The functions that still take a tuple: what another function returned, or the arguments of a callback from Lua.
const TUPLE_FUNCTIONS_MAX: usize = 32;

/// The crates in `server/` whose modules import each other without cycles.
const LAYERED_CRATES: &[&str] = &["cluster", "dispatch", "engine", "frontend", "tools"];

/// Retired words and phrases, each with what to write instead. Code in backticks may contain them.
const RETIRED: &[(&[&str], &str)] = &[
    (&["somebody", "whoever"], "the name of the actor"),
    (&["journal", "journals", "log of changes"], "write-ahead log"),
    (&["out of reach"], "unreachable"),
    (&["carry out", "carries out", "carried out", "carrying out"], "execute"),
    (&["steward"], "unblock task"),
    (&["vigil"], "invalidation watchdog"),
    (&["upkeep"], "maintenance"),
    (&["allotment", "allotments"], "database quota"),
    (&["farewell"], "client handoff"),
    (&["dice"], "RNG"),
    (&["processor time"], "CPU time"),
];

struct File {
    /// The path from the root of the repository.
    path: String,
    text: String,
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap()
}

/// The repository's files with this extension, apart from build output and hidden directories.
fn files(extension: &str) -> Vec<File> {
    let (mut directories, mut files) = (vec![root().to_path_buf()], Vec::new());
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
            if entry.file_type().unwrap().is_dir() {
                let is_output = path == root().join("target") || path.join("CACHEDIR.TAG").exists();
                if !name.starts_with('.') && name != "node_modules" && !is_output {
                    directories.push(path);
                }
            } else if path.extension().is_some_and(|found| found == extension) {
                let text = fs::read_to_string(&path).unwrap();
                files.push(File { path: path.strip_prefix(root()).unwrap().display().to_string(), text });
            }
        }
    }
    assert!(!files.is_empty(), "no .{extension} files under {}", root().display());
    files.sort_by(|one, other| one.path.cmp(&other.path));
    files
}

#[track_caller]
fn assert_none(rule: &str, violations: &[String]) {
    assert!(violations.is_empty(), "{rule}:\n{}\n", violations.join("\n"));
}

/// The number of the line that contains the byte at `offset`.
fn line_of(text: &str, offset: usize) -> usize {
    1 + text[..offset].matches('\n').count()
}

/// Rust source, separated into two texts that have the same line numbers as the source.
struct Source {
    /// Without comments and without string and character literals.
    code: String,
    comments: String,
}

impl Source {
    fn new(text: &str) -> Self {
        let (mut code, mut comments, mut rest) = (String::new(), String::new(), text);
        while let Some(first) = rest.chars().next() {
            let (comment, literal) = (comment_length(rest), literal_length(rest));
            let (token, after) = rest.split_at(comment.or(literal).unwrap_or(first.len_utf8()));
            let line_ends = || token.matches('\n');
            if comment.is_some() {
                comments.push_str(token)
            } else {
                comments.extend(line_ends())
            }
            if comment.or(literal).is_none() {
                code.push_str(token)
            } else {
                code.extend(line_ends())
            }
            rest = after;
        }
        Self { code, comments }
    }
}

/// The length of the comment that `text` begins with.
fn comment_length(text: &str) -> Option<usize> {
    match text.as_bytes() {
        [b'/', b'/', ..] => Some(text.find('\n').unwrap_or(text.len())),
        [b'/', b'*', ..] => Some(text.find("*/")? + 2),
        _ => None,
    }
}

/// The length of the string or character literal that `text` begins with. A lifetime is neither.
fn literal_length(text: &str) -> Option<usize> {
    match text.as_bytes() {
        [b'"', rest @ ..] => {
            let mut at = 0;
            while *rest.get(at)? != b'"' {
                at += if rest[at] == b'\\' { 2 } else { 1 };
            }
            Some(at + 2)
        }
        [b'r', b'"' | b'#', ..] => {
            let hashes = text[1..].bytes().take_while(|byte| *byte == b'#').count();
            let body = text[1 + hashes..].strip_prefix('"')?;
            Some(body.find(&format!("\"{}", "#".repeat(hashes)))? + 2 * hashes + 3)
        }
        [b'\'', b'\\', ..] => Some(text[3..].find('\'')? + 4),
        [b'\'', ..] => {
            let end = 1 + text[1..].chars().next()?.len_utf8();
            text[end..].starts_with('\'').then_some(end + 1)
        }
        _ => None,
    }
}

/// The offset, name and number of lines of each function in `code` that has a body.
fn functions(code: &str) -> Vec<(usize, &str, usize)> {
    let is_name = |character: char| character.is_alphanumeric() || character == '_';
    let function = |start: usize| {
        let name = code[start + 3..].split(|character| !is_name(character)).next()?;
        let mut depth = 0;
        for (length, byte) in code[start..].bytes().enumerate() {
            match byte {
                b'(' | b'[' | b'{' => depth += 1,
                b'}' if depth == 1 => return Some((start, name, line_of(&code[start..], length))),
                b')' | b']' | b'}' => depth -= 1,
                b';' if depth == 0 => break,
                _ => {}
            }
        }
        None
    };
    let starts = code.match_indices("fn ").map(|(start, _)| start);
    starts.filter(|start| !code[..*start].ends_with(is_name)).filter_map(function).collect()
}

/// Markdown whose fenced code blocks are replaced by empty lines.
fn without_code_blocks(markdown: &str) -> String {
    let mut is_inside = false;
    let lines = markdown.lines().map(|line| {
        let is_fence = line.trim_start_matches([' ', '/', '!']).starts_with("```");
        is_inside ^= is_fence;
        if is_inside || is_fence { "" } else { line }
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Markdown without code blocks and inline code, with the same line numbers.
fn prose(markdown: &str) -> String {
    let (mut prose, mut is_code) = (String::new(), false);
    for line in without_code_blocks(markdown).lines() {
        // An unmatched backtick hides no more than its paragraph.
        is_code &= !line.is_empty();
        for character in line.chars() {
            is_code ^= character == '`';
            if !is_code {
                prose.push(character);
            }
        }
        prose.push('\n');
    }
    prose
}

/// The line number, retired phrase and replacement of each match. A phrase may continue on the next line.
fn retired_phrases(markdown: &str) -> Vec<(usize, &'static str, &'static str)> {
    let prose = prose(markdown).to_lowercase();
    let mut words = Vec::new();
    for (line, number) in prose.lines().zip(1..) {
        let parts = line.split(|character: char| !character.is_alphanumeric() && character != '_');
        words.extend(parts.filter(|word| !word.is_empty()).map(|word| (word, number)));
    }
    let mut found = Vec::new();
    for (phrases, replacement) in RETIRED {
        for phrase in *phrases {
            let wanted: Vec<&str> = phrase.split(' ').collect();
            let matches = words.windows(wanted.len()).filter(|run| run.iter().map(|(word, _)| word).eq(&wanted));
            found.extend(matches.map(|run| (run[0].1, *phrase, *replacement)));
        }
    }
    found
}

/// The anchors that GitHub derives from the headings of a page.
fn anchors(markdown: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for heading in without_code_blocks(markdown).lines().filter(|line| line.starts_with('#')) {
        let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        let slug = title.replace(|character: char| !character.is_alphanumeric() && !"-_".contains(character), "");
        let (mut anchor, mut repeats) = (slug.clone(), 0);
        while !anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{slug}-{repeats}");
        }
    }
    anchors
}

/// The line number and target of each link and image that has no scheme.
fn relative_links(markdown: &str) -> Vec<(usize, String)> {
    let prose = prose(markdown);
    let links = prose.match_indices("](").filter_map(|(at, _)| {
        let target = prose[at + 2..].split([')', ' ']).next()?;
        (!target.contains(':')).then(|| (line_of(&prose, at), target.to_owned()))
    });
    links.collect()
}

/// Whether the target of a link on `page` exists, and so does its anchor.
fn resolves(page: &Path, link: &str) -> bool {
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target: PathBuf = if path.is_empty() { page.into() } else { page.parent().unwrap().join(path) };
    if anchor.is_empty() || target.extension().is_none_or(|extension| extension != "md") {
        return target.exists();
    }
    fs::read_to_string(target).is_ok_and(|text| anchors(&text).contains(anchor))
}

/// The crates in `server/` that the crate `larder-NAME` needs outside its tests, directly or not.
fn dependencies(name: &str) -> BTreeSet<String> {
    let (mut unread, mut found) = (vec![name.to_owned()], BTreeSet::new());
    while let Some(name) = unread.pop() {
        // The protocol and client crates are outside `server/`, and use none of its crates.
        let Ok(manifest) = fs::read_to_string(root().join("server").join(name).join("Cargo.toml")) else { continue };
        let mut is_normal = false;
        for line in manifest.lines() {
            if line.starts_with('[') {
                is_normal = line == "[dependencies]" || line.ends_with(".dependencies]");
            } else if is_normal && let Some(rest) = line.strip_prefix("larder-") {
                let dependency = rest.split(['.', ' ', '=']).next().unwrap().to_owned();
                if found.insert(dependency.clone()) {
                    unread.push(dependency);
                }
            }
        }
    }
    found
}

/// The leading identifier of `text`.
fn identifier(text: &str) -> &str {
    text.split(|character: char| !character.is_alphanumeric() && character != '_').next().unwrap_or_default()
}

/// The types that have an inherent `impl` block at the top level of `code`.
fn inherent_impls(code: &str) -> BTreeSet<&str> {
    let heads = code.lines().filter(|line| line.starts_with("impl ") || line.starts_with("impl<"));
    let name = |line| {
        let mut depth = 0;
        let is_end = |character| {
            depth += i32::from(character == '<') - i32::from(character == '>');
            depth == 0 && character == ' '
        };
        Some(identifier(str::split_once(line, is_end)?.1))
    };
    heads.filter(|line| !line.contains(" for ")).filter_map(name).collect()
}

/// For each top-level module of a crate, the others that it names outside its tests.
fn module_imports(name: &str) -> BTreeMap<String, BTreeSet<String>> {
    let (source, mut imports) = (format!("server/{name}/src/"), BTreeMap::<_, BTreeSet<_>>::new());
    let lib = fs::read_to_string(root().join(&source).join("lib.rs")).unwrap();
    let exports: Vec<&str> = lib.split("\npub use ").skip(1).filter_map(|rest| rest.split(';').next()).collect();
    let layer = |name: &str| {
        let exports_name = |path: &&&str| path.split(|it: char| !it.is_alphanumeric()).skip(1).any(|it| it == name);
        let is_type = name.starts_with(char::is_uppercase);
        match exports.iter().find(exports_name).filter(|_| is_type).map_or(name, |path| identifier(path)) {
            // The row of a command names its handler's context, in which scripts call further commands.
            "spec" => "exec".to_owned(),
            module => module.to_owned(),
        }
    };
    for File { path, text } in files("rs") {
        let Some(path) = path.strip_prefix(&source).filter(|path| !path.ends_with("tests.rs")) else { continue };
        let (module, code) = (layer(identifier(path)), Source::new(&text).code);
        let code = code.split("#[cfg(test)]\nmod tests {").next().unwrap();
        let root = "super::".repeat(path.matches('/').count() + usize::from(!path.ends_with("/mod.rs")));
        let named = ["crate::", &root].into_iter().flat_map(|prefix| code.split(prefix).skip(1)).flat_map(|rest| {
            let group = rest.strip_prefix('{').and_then(|group| group.split(';').next());
            group.unwrap_or(identifier(rest)).split(',').map(|path| layer(identifier(path.trim())))
        });
        imports.entry(module.clone()).or_default().extend(named.filter(|it| *it != module));
    }
    imports
}

/// The modules that are part of a cycle, or import one.
fn cyclic(mut imports: BTreeMap<String, BTreeSet<String>>) -> Vec<String> {
    while let Some((leaf, _)) = imports.iter().find(|(_, others)| others.iter().all(|it| !imports.contains_key(it))) {
        imports.remove(&leaf.clone());
    }
    imports.into_keys().collect()
}

#[test]
fn modules_have_no_import_cycles() {
    for name in LAYERED_CRATES {
        assert_none(&format!("these modules of {name} are in or above a cycle"), &cyclic(module_imports(name)));
    }
    let imports = [("a", "b"), ("b", "a"), ("c", "d")].map(|(from, to)| (from.to_owned(), [to.to_owned()].into()));
    assert_eq!(cyclic(imports.into()), ["a", "b"]);
    assert!(module_imports("dispatch")["coordinator"].contains("router"));
}

/// Spreading `impl` blocks does not divide a subject: each of them sees all the fields.
#[test]
fn the_methods_of_a_type_are_in_few_files() {
    let mut counts = BTreeMap::<(String, String), usize>::new();
    for File { path, text } in files("rs") {
        let (code, package) = (Source::new(&text).code, path.split("/src/").next().unwrap());
        for name in inherent_impls(&code) {
            // Many files have a private type of their own under one name.
            let is_own = code.contains(&format!("\nstruct {name}"));
            *counts.entry((if is_own { &path } else { package }.to_owned(), name.to_owned())).or_default() += 1;
        }
    }
    let large = counts.iter().filter(|(_, count)| **count > IMPL_FILES_MAX);
    let violations: Vec<_> = large.map(|((package, name), count)| format!("{package}: {name} in {count}")).collect();
    assert_none(&format!("split types with methods in more than {IMPL_FILES_MAX} files"), &violations);
    let code = "impl<T: A<u8>> B<T> {}\nimpl C for D {}\nimpl E<'_> {}";
    assert_eq!(Vec::from_iter(inherent_impls(code)), ["B", "E"]);
}

/// Whether a parameter of the function that `code` begins with is a tuple.
fn takes_tuple(code: &str) -> bool {
    let (mut depth, mut is_tuple) = (0, false);
    for (at, byte) in code.bytes().enumerate().skip_while(|(_, byte)| *byte != b'(') {
        depth += i32::from(byte == b'(') - i32::from(byte == b')');
        is_tuple |= depth == 2 && code[..=at].ends_with(": (");
        if depth == 0 {
            break;
        }
    }
    is_tuple
}

#[test]
fn no_further_function_takes_a_tuple() {
    let mut found = Vec::new();
    for File { path, text } in files("rs").into_iter().filter(|file| !file.path.contains("tests")) {
        let code = Source::new(&text).code;
        let code = code.split("#[cfg(test)]\nmod tests {").next().unwrap();
        let tuples = functions(code).into_iter().filter(|(start, ..)| takes_tuple(&code[*start..]));
        found.extend(tuples.map(|(_, name, _)| format!("{path}: {name}")));
    }
    assert!(found.len() <= TUPLE_FUNCTIONS_MAX, "give one of these a struct with named fields: {found:#?}");
    assert!(
        takes_tuple("fn f(a: u8, (b, c): (u8, u8)) {}") && !takes_tuple("fn f(a: Option<(u8, u8)>) -> (u8, u8) {}")
    );
}

#[test]
fn functions_outside_tests_are_short() {
    let mut violations = Vec::new();
    for File { path, text } in files("rs") {
        if path.ends_with("tests.rs") || path.contains("tests/") && !path.starts_with("cluster-tests/src/") {
            continue;
        }
        let code = Source::new(&text).code;
        let code = code.split("#[cfg(test)]\nmod tests {").next().unwrap();
        for (start, name, lines) in functions(code).into_iter().filter(|(.., lines)| *lines > FUNCTION_LINES_MAX) {
            violations.push(format!("{path}:{}: {name} has {lines} lines", line_of(code, start)));
        }
    }
    assert_none(&format!("split functions of more than {FUNCTION_LINES_MAX} lines"), &violations);
}

#[test]
fn files_are_short() {
    let long = files("rs").into_iter().filter(|file| file.text.lines().count() > FILE_LINES_MAX);
    let violations: Vec<_> = long.map(|file| file.path).collect();
    assert_none(&format!("split files of more than {FILE_LINES_MAX} lines"), &violations);
}

#[test]
fn comments_fit_the_line_width() {
    let mut violations = Vec::new();
    for File { path, text } in files("rs") {
        let comments = Source::new(&text).comments;
        for ((line, comment), number) in text.lines().zip(comments.lines()).zip(1..) {
            if !comment.is_empty() && line.chars().count() > COMMENT_COLUMNS_MAX {
                violations.push(format!("{path}:{number}"));
            }
        }
    }
    assert_none(&format!("wrap comments at {COMMENT_COLUMNS_MAX} columns"), &violations);
}

#[test]
fn comments_and_pages_use_no_retired_word() {
    let comments = files("rs").into_iter().map(|file| File { text: Source::new(&file.text).comments, ..file });
    let mut violations = Vec::new();
    for File { path, text } in comments.chain(files("md")) {
        for (line, phrase, replacement) in retired_phrases(&text) {
            violations.push(format!("{path}:{line}: for \"{phrase}\", write {replacement}"));
        }
    }
    assert_none("use the standard terms", &violations);
}

#[test]
fn pages_of_the_manual_are_short() {
    let mut violations = Vec::new();
    for File { path, text } in files("md") {
        let is_limited = path.starts_with("docs/") && !path.contains("/reference/") && !path.contains("/decisions/");
        let text = without_code_blocks(&text);
        let words = text.split_whitespace().filter(|word| word.contains(char::is_alphanumeric)).count();
        if is_limited && words > PAGE_WORDS_MAX {
            violations.push(format!("{path} has {words} words"));
        }
    }
    assert_none(&format!("split pages of more than {PAGE_WORDS_MAX} words, not counting code blocks"), &violations);
}

#[test]
fn relative_links_resolve() {
    let mut violations = Vec::new();
    for File { path, text } in files("md") {
        let broken = relative_links(&text).into_iter().filter(|(_, link)| !resolves(&root().join(&path), link));
        violations.extend(broken.map(|(line, link)| format!("{path}:{line}: {link}")));
    }
    assert_none("these links lead nowhere", &violations);
}

#[test]
fn troubleshooting_has_an_entry_for_each_alert() {
    let read = |path| fs::read_to_string(root().join(path)).unwrap();
    let (rules, page) = (read("docker/alerts.yml"), read("docs/operating/troubleshooting.md"));
    let alerts: Vec<_> = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    assert!(!alerts.is_empty());
    let missing = alerts.into_iter().filter(|alert| !page.contains(&format!("`{alert}`"))).map(str::to_owned);
    assert_none("add these alerts to docs/operating/troubleshooting.md", &missing.collect::<Vec<_>>());
}

/// Otherwise a changed command handler would rebuild the code that instantiates openraft.
#[test]
fn replication_and_cluster_do_not_depend_on_commands() {
    for name in ["replication", "cluster"] {
        let dependencies = dependencies(name);
        assert!(dependencies.contains("engine") && !dependencies.contains("commands"), "{name}: {dependencies:?}");
    }
}

#[test]
fn the_checks_see_through_literals_and_markup() {
    let source = Source::new("fn a<'b>(c: [u8; 1]) {\n'}'; '\\''; \"\\\"}//\"; r#\"\"}\"#; // fn d() {\n}\nfn e();");
    assert_eq!((functions(&source.code), &*source.comments), (vec![(0, "a", 3)], "\n// fn d() {\n\n"));
    let page = "# A `b`, c\n```\n# d [e](f)\n```\n`upkeep` Out of\nreach [g](h#i) [j](https://k)\n# A b c";
    assert_eq!(Vec::from_iter(anchors(page)), ["a-b-c", "a-b-c-1"]);
    assert_eq!(relative_links(page), [(6, "h#i".to_owned())]);
    assert_eq!(retired_phrases(page), [(5, "out of reach", "unreachable")]);
}
