//! The commands with which a large item [migrates](super::migration) in pieces, while its key is locked.
//!
//! ```text
//! source:   EXPORTPIECE          EXPORTPIECE          ...   DEPART
//! target:                STAGE                STAGE   ...            PREPARE: IMPORTSTAGED
//! ```

use super::migration::{READ, WRITE, append_uses, done, number, store_item};
use super::transaction::{MALFORMED, UNLOCKED, id_of};
use crate::{CommandError, CommandSpec, Context, Handler};
use larder_base::feature_level::FeatureLevel;
use larder_keyspace::transactions::pieces;
use larder_protocol::{Args, Arity, ReplyBuffer};

/// EXPORTPIECE id key cursor bytes. Replies with the piece, the next cursor, and the uses for IMPORTSTAGED. The first
/// cursor is empty, and so is the one after the last piece.
pub static EXPORT_PIECE: CommandSpec = CommandSpec {
    name: "exportpiece",
    id: 0xFF3B,
    level: FeatureLevel::MIGRATION_IN_PIECES,
    arity: Arity::Exactly(5),
    summary: "Encode a piece of an item of the locked range.",
    handler: Handler::Read(export_piece),
    ..READ
};

/// STAGE id number piece
pub static STAGE: CommandSpec = CommandSpec {
    name: "stage",
    id: 0xFF3C,
    level: FeatureLevel::MIGRATION_IN_PIECES,
    arity: Arity::Exactly(4),
    summary: "Keep a piece of an item with the range lock.",
    handler: Handler::Write(stage),
    ..WRITE
};

/// IMPORTSTAGED key count uses
pub static IMPORT_STAGED: CommandSpec = CommandSpec {
    name: "importstaged",
    id: 0xFF3D,
    level: FeatureLevel::MIGRATION_IN_PIECES,
    arity: Arity::Exactly(4),
    summary: "Store the item that the next staged pieces make up.",
    handler: Handler::Write(import_staged),
    ..WRITE
};

/// DEPART id bytes
pub static DEPART: CommandSpec = CommandSpec {
    name: "depart",
    id: 0xFF3E,
    level: FeatureLevel::MIGRATION_IN_PIECES,
    arity: Arity::Exactly(3),
    summary: "Count the items that are about to leave as working memory.",
    handler: Handler::Write(depart),
    ..WRITE
};

fn export_piece(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    // Without the lock, the item may have changed since the last piece.
    let (key, is_locked) = (&args[2], context.keyspace.transactions().range_holder() == Some(id_of(args)?));
    let bytes = number(&args[4])? as usize;
    let piece = is_locked.then(|| pieces::export_piece(&context.keyspace, key, &args[3], bytes)).flatten();
    let uses = append_uses(&context.keyspace, key, Some(context.now), Vec::new());
    let ((piece, next), uses) = piece.zip(uses).ok_or(CommandError::text(UNLOCKED))?;
    reply.array_header(3);
    [piece, next.unwrap_or_default(), uses].iter().for_each(|bytes| reply.bulk(bytes));
    Ok(())
}

fn stage(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    if !context.keyspace.transactions_mut().stage(id_of(args)?, number(&args[2])? as usize, &args[3]) {
        return Err(CommandError::text(UNLOCKED));
    }
    done(context, 0, reply)
}

fn depart(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    if !context.keyspace.transactions_mut().depart(id_of(args)?, number(&args[2])? as usize) {
        return Err(CommandError::text(UNLOCKED));
    }
    done(context, 0, reply)
}

fn import_staged(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (key, count, uses) = (&args[1], number(&args[2])? as usize, args[3].try_into().map_err(|_| MALFORMED)?);
    store_item(context, key, uses, |keyspace, touch| pieces::import_pieces(keyspace, key, count, touch))?;
    done(context, 1, reply)
}
