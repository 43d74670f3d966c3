//! Where the keys of a command are among its arguments.

use larder_protocol::{Args, KeySpec, migrate_keys, stream_keys};

/// The positions of a command's keys.
pub fn key_positions(spec: KeySpec, args: Args<'_>) -> impl Iterator<Item = usize> + use<> {
    let mut counted = None;
    let mut stand_in = None;
    let mut streams = 0..0;
    if let Some((at, _)) = spec.counted() {
        counted = count(spec, args);
        // Each command has its own error for a wrong count. The count itself is taken for a key, so that the handler
        // runs and answers it.
        stand_in = (counted.is_none() && at < args.len()).then_some(at);
    }
    if spec == KeySpec::Streams {
        // If the keys cannot be found, any position will do: the handler reports the error, wherever it runs.
        streams = stream_keys(args.iter()).unwrap_or(1..2);
    }
    if spec == KeySpec::Migrate {
        streams = migrate_keys(args);
    }
    let spec = if stand_in.is_some() { KeySpec::None } else { spec };
    let positions = spec.positions(args.len(), move |_| counted);
    stand_in.into_iter().chain(streams).chain(positions).chain(spec.stores(args))
}

/// Whether the keys of a command can be found. If they cannot, its handler reports the error.
pub fn can_find_keys(spec: KeySpec, args: Args<'_>) -> bool {
    match spec {
        KeySpec::Streams => stream_keys(args.iter()).is_some(),
        _ => spec.counted().is_none() || count(spec, args).is_some(),
    }
}

/// The key count in the arguments, if enough arguments follow it.
pub fn count(spec: KeySpec, args: Args<'_>) -> Option<usize> {
    let (at, step) = spec.counted()?;
    let most = args.len().saturating_sub(at + 1) / step;
    let number = std::str::from_utf8(args.get(at)?).ok()?.parse().ok()?;
    (1..=most).contains(&number).then_some(number)
}
