//! Calls zstd's dictionary builder with fixed parameters. The safe binding offers only a search for parameters, which
//! trains several times and needs 10 MiB.

use zstd_safe::zstd_sys::{ZDICT_fastCover_params_t, ZDICT_params_t, ZDICT_trainFromBuffer_fastCover};

/// Builds a dictionary of at most `bytes_max` from concatenated samples of these lengths. `None` if they are too few.
#[expect(unsafe_code, reason = "a call of zstd's C API")]
pub(super) fn build(samples: &[u8], lengths: &[usize], bytes_max: usize, level: i32) -> Option<Vec<u8>> {
    assert_eq!(lengths.iter().try_fold(0usize, |sum, length| sum.checked_add(*length)), Some(samples.len()));
    let count = u32::try_from(lengths.len()).ok()?;
    let parameters = ZDICT_fastCover_params_t {
        // Segments of 1 KiB, scored by their substrings of 8 bytes, which are counted in 2^17 buckets.
        k: 1024,
        d: 8,
        f: 17,
        steps: 0,
        nbThreads: 0,
        splitPoint: 1.0,
        accel: 1,
        shrinkDict: 0,
        shrinkDictMaxRegression: 0,
        zParams: ZDICT_params_t { compressionLevel: level, notificationLevel: 0, dictID: 0 },
    };
    let mut dictionary = vec![0u8; bytes_max];
    let (output, input) = (dictionary.as_mut_ptr().cast(), samples.as_ptr().cast());
    // SAFETY: the output has `bytes_max` bytes, `lengths` has `count` elements, and these add up to the length of the
    // input. The function keeps no pointer.
    let length =
        unsafe { ZDICT_trainFromBuffer_fastCover(output, bytes_max, input, lengths.as_ptr(), count, parameters) };
    // Error codes are close to `usize::MAX`.
    dictionary.truncate(length);
    (length <= bytes_max).then_some(dictionary)
}
