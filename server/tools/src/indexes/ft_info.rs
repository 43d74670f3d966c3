//! Derives the arguments of FT.CREATE from the FT.INFO of Redis or Valkey, in RESP2. An unknown option is an error.

use larder_client::Value;

type Words = Vec<Vec<u8>>;

const MALFORMED: &str = "its FT.INFO has an unknown format";

/// The strings and numbers of a reply, at any depth.
pub(super) fn words(value: &Value) -> Words {
    match value {
        Value::Array(all) => all.iter().flat_map(words).collect(),
        Value::Integer(number) => vec![number.to_string().into()],
        value => vec![value.as_bytes().map(|text| text.to_vec()).unwrap_or_default()],
    }
}

fn counted(name: &[u8], words: Words) -> Words {
    [vec![name.to_vec(), words.len().to_string().into()], words].concat()
}

fn unsupported(option: &[u8]) -> String {
    format!("{} is not supported", option.to_ascii_uppercase().escape_ascii())
}

pub(super) fn arguments(info: &Value) -> Result<Words, String> {
    let list = |name| info.get(name).and_then(Value::as_slice).ok_or(MALFORMED);
    let mut all = Words::new();
    for [name, value] in list("index_definition")?.as_chunks::<2>().0 {
        let option = match (name.as_str().ok_or(MALFORMED)?, value.as_str().unwrap_or_default()) {
            ("key_type", _) => "ON",
            ("default_score", _) => "SCORE",
            ("default_language", _) => "LANGUAGE",
            ("prefixes", _) => {
                let prefixes = words(value);
                all.extend(counted(b"PREFIX", if prefixes.is_empty() { vec![Vec::new()] } else { prefixes }));
                continue;
            }
            // Some versions report these defaults.
            ("indexes_all", "false")
            | ("language_field", "__language")
            | ("score_field", "__score")
            | ("payload_field", "__payload") => continue,
            (other, _) => return Err(unsupported(other.as_bytes())),
        };
        all.extend([option.into(), words(value).concat()]);
    }
    all.extend(info.get("index_options").into_iter().flat_map(words));
    all.extend(info.get("stopwords_list").into_iter().flat_map(|list| counted(b"STOPWORDS", words(list))));
    all.push("SCHEMA".into());
    for attribute in list("attributes")? {
        all.extend(field(attribute)?);
    }
    Ok(all)
}

fn field(attribute: &Value) -> Result<Words, String> {
    let [mut path, mut name, mut kind, mut algorithm] = [const { Vec::new() }; 4];
    let (mut parameters, mut options) = (Words::new(), Words::new());
    let mut rest = words(attribute).into_iter().peekable();
    while let Some(word) = rest.next().map(|word| word.to_ascii_uppercase()) {
        let mut value = || rest.next().ok_or(MALFORMED);
        match &word[..] {
            b"IDENTIFIER" => path = value()?,
            b"ATTRIBUTE" => name = value()?,
            b"TYPE" => kind = value()?,
            b"WEIGHT" | b"SEPARATOR" => match value()? {
                none if none.is_empty() => {}
                value => options.extend([word, value]),
            },
            b"SORTABLE" | b"UNF" | b"NOSTEM" | b"NOINDEX" | b"CASESENSITIVE" | b"WITHSUFFIXTRIE" | b"INDEXEMPTY"
            | b"INDEXMISSING" => {
                let switch = rest.next_if(|next| matches!(&next[..], b"0" | b"1"));
                options.extend(switch.is_none_or(|it| it == b"1").then_some(word));
            }
            b"DATA_TYPE" => parameters.extend(["TYPE".into(), value()?]),
            b"DIM" | b"DIMENSIONS" => parameters.extend(["DIM".into(), value()?]),
            b"DISTANCE_METRIC" | b"M" | b"EF_CONSTRUCTION" | b"EF_RUNTIME" | b"EPSILON" | b"BLOCK_SIZE" => {
                parameters.extend([word, value()?]);
            }
            b"FLAT" | b"HNSW" => algorithm = word,
            // Labels of what follows, and Valkey's statistics.
            b"INDEX" | b"ALGORITHM" | b"NAME" => {}
            b"SIZE" | b"CAPACITY" | b"USER_INDEXED_MEMORY" => drop(value()?),
            _ => return Err(format!("{} field {}: {}", kind.escape_ascii(), name.escape_ascii(), unsupported(&word))),
        }
    }
    if kind == b"VECTOR" && algorithm.is_empty() {
        return Err(format!("its FT.INFO lacks the parameters of the vector field {}", name.escape_ascii()));
    }
    // Redis takes these options only in this order, after the others.
    options.sort_by_key(|word| [&b"SORTABLE"[..], b"UNF", b"NOINDEX"].iter().position(|last| last == word));
    let vector = if algorithm.is_empty() { parameters } else { counted(&algorithm, parameters) };
    Ok([vec![path, "AS".into(), name, kind], vector, options].concat())
}
