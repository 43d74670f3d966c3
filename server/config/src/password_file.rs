//! `requirepass-file`.

use super::file::ConfigFileError;
use super::store::{SetError, Settings};
use super::text_file::read_text;
use crate::setting;
use std::path::Path;

/// The password in the file that `settings` name, if they name one.
pub(super) fn read(settings: &Settings) -> Result<Option<String>, ConfigFileError> {
    let Some(path) = settings.text(setting!("requirepass-file")) else { return Ok(None) };
    let wrong = |reason: &str| ConfigFileError::Value {
        place: None,
        error: SetError::Invalid { name: format!("requirepass-file {path}"), reason: reason.to_owned() },
    };
    if settings.text(setting!("requirepass")).is_some() {
        return Err(wrong("requirepass is set, too: remove one of them"));
    }
    match read_text(Path::new(&path)).map_err(|error| wrong(&error.to_string()))?.trim_end_matches(['\r', '\n']) {
        "" => Err(wrong("it is empty")),
        text if text.contains(['\r', '\n']) => Err(wrong("it has more than one line")),
        password => Ok(Some(password.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn the_file_has_one_line_which_a_rewrite_does_not_copy() {
        let directory = tempfile::tempdir().unwrap();
        let (file, secret) = (directory.path().join("larder.toml"), directory.path().join("password"));
        fs::write(&file, format!("requirepass-file = \"{}\"\n", secret.display())).unwrap();
        let error = |flags: &[_]| Settings::load(Some(&file), flags).unwrap_err().to_string();
        assert!(error(&[]).contains("No such file"));
        for (text, reason) in [("\n", "it is empty"), ("a\nb", "more than one line")] {
            fs::write(&secret, text).unwrap();
            assert!(error(&[]).contains(reason));
        }
        fs::write(&secret, " open sesame\r\n").unwrap();
        assert!(error(&[("requirepass".into(), "other".into())]).contains("remove one of them"));
        let settings = Settings::load(Some(&file), &[]).unwrap();
        assert_eq!(settings.get(setting!("requirepass")), " open sesame");
        settings.rewrite().unwrap();
        assert!(!fs::read_to_string(&file).unwrap().contains("sesame"));
    }
}
