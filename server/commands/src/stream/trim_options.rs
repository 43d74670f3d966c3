//! The options that XADD and XTRIM share.

use super::ids::{self, NewId};
use larder_base::feature_level::FeatureLevel;
use larder_engine::exec::number;
use larder_engine::{CommandError, Context};
use larder_keyspace::collections::limits::Limits;
use larder_keyspace::collections::stream::{References, Trim, TrimTo};
use larder_protocol::Args;

const BOTH: CommandError =
    CommandError::text("ERR syntax error, MAXLEN and MINID options at the same time are not compatible");
const NEGATIVE_LENGTH: CommandError = CommandError::text("ERR The MAXLEN argument must be >= 0.");
const NEGATIVE_LIMIT: CommandError = CommandError::text("ERR The LIMIT argument must be >= 0.");
const LIMIT_ALONE: CommandError =
    CommandError::text("ERR syntax error, LIMIT cannot be used without specifying a trimming strategy");
const LIMIT_OF_EXACT: CommandError =
    CommandError::text("ERR syntax error, LIMIT cannot be used without the special ~ option");
const TWO_PRODUCERS: CommandError = CommandError::text("ERR syntax error, IDMP/IDMPAUTO specified multiple times");
const OWN_ID: CommandError =
    CommandError::text("ERR syntax error, IDMP/IDMPAUTO can be used only with auto-generated IDs");
const NO_STRATEGY: CommandError = CommandError::text("ERR syntax error, XTRIM must be called with a trimming strategy");

/// Which of the two commands is parsed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Of {
    Add,
    Trim,
}

pub(super) struct Options {
    /// How to trim, if at all.
    pub(super) trim: Option<Trim>,
    /// KEEPREF, DELREF or ACKED
    pub(super) references: References,
    /// NOMKSTREAM
    pub(super) only_if_exists: bool,
    /// IDMP or IDMPAUTO: the position of the producer's name, and whether the entry's name follows from its content.
    pub(super) producer: Option<(usize, bool)>,
    /// The id of the new entry, and its position among the arguments.
    pub(super) id: NewId,
    pub(super) id_at: usize,
}

/// KEEPREF, DELREF and ACKED.
pub(super) fn references(word: &[u8]) -> Option<References> {
    let words: [(&[u8], References); 3] =
        [(b"KEEPREF", References::Keep), (b"DELREF", References::Delete), (b"ACKED", References::Acknowledged)];
    words.iter().find(|(name, _)| word.eq_ignore_ascii_case(name)).map(|(_, references)| *references)
}

impl Options {
    pub(super) fn parse(args: Args<'_>, of: Of, context: &Context<'_>) -> Result<Self, CommandError> {
        let mut options = Self {
            trim: None,
            references: References::default(),
            only_if_exists: false,
            producer: None,
            id: NewId::Next,
            id_at: args.len(),
        };
        let (mut limit, mut references_given) = (None, None);
        let mut at = 2;
        while at < args.len() {
            let (word, more) = (&args[at], args.len() - 1 - at);
            let is = |name: &str| word.eq_ignore_ascii_case(name.as_bytes());
            if of == Of::Add && word == b"*" {
                options.id_at = at;
                break;
            } else if (is("MAXLEN") || is("MINID")) && more > 0 {
                if options.trim.is_some() {
                    return Err(BOTH);
                }
                let marked = more >= 2 && matches!(&args[at + 1], b"~" | b"=");
                let whole_blocks = marked && &args[at + 1] == b"~";
                at += 1 + usize::from(marked);
                let to = if is("MAXLEN") {
                    TrimTo::Length(u64::try_from(number::integer(&args[at])?).map_err(|_| NEGATIVE_LENGTH)?)
                } else {
                    TrimTo::Id(ids::strict(&args[at], 0)?)
                };
                options.trim = Some(Trim { to, whole_blocks, limit: 0 });
            } else if is("LIMIT") && more > 0 {
                at += 1;
                limit = Some(u64::try_from(number::integer(&args[at])?).map_err(|_| NEGATIVE_LIMIT)?);
            } else if let Some(given) =
                references(word).filter(|_| references_given.is_none() && context.level >= FeatureLevel::LATER_COMMANDS)
            {
                references_given = Some(given);
            } else if of == Of::Add && (is("IDMP") || is("IDMPAUTO")) && context.level >= FeatureLevel::LATER_COMMANDS {
                if options.producer.is_some() {
                    return Err(TWO_PRODUCERS);
                }
                options.producer = Some((at + 1, is("IDMPAUTO")));
                at += if is("IDMP") { 2 } else { 1 };
            } else if of == Of::Add && is("NOMKSTREAM") {
                options.only_if_exists = true;
            } else if of == Of::Add {
                options.id = ids::new_id(word)?;
                options.id_at = at;
                break;
            } else {
                return Err(CommandError::Syntax);
            }
            at += 1;
        }
        if options.producer.is_some() && options.id != NewId::Next {
            return Err(OWN_ID);
        }
        options.references = references_given.unwrap_or_default();
        options.set_limit(limit, of, context)?;
        Ok(options)
    }

    /// Checks LIMIT against the trimming strategy, and applies it or its default.
    fn set_limit(&mut self, limit: Option<u64>, of: Of, context: &Context<'_>) -> Result<(), CommandError> {
        match &mut self.trim {
            None if limit.is_some_and(|limit| limit > 0) => return Err(LIMIT_ALONE),
            None if of == Of::Trim => return Err(NO_STRATEGY),
            None if limit.is_some() => return Err(LIMIT_OF_EXACT),
            None => {}
            Some(trim) if !trim.whole_blocks && limit.is_some() => return Err(LIMIT_OF_EXACT),
            // Without LIMIT, an approximate trim is bounded, so that it does not take long.
            Some(trim) if trim.whole_blocks => {
                trim.limit = limit.unwrap_or_else(|| usual_limit(context.keyspace.limits()))
            }
            Some(_) => {}
        }
        Ok(())
    }
}

/// Maximum number of entries that an approximate trim removes if LIMIT is not given: those of a hundred blocks.
fn usual_limit(limits: &Limits) -> u64 {
    match 100 * u64::from(limits.stream_block_entries) {
        0 => 10_000,
        entries => entries.min(1_000_000),
    }
}
