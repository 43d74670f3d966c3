//! The configuration file: any content is either refused or accepted, and accepted settings survive a rewrite
//! unchanged.

use larder_config::{SETTINGS, Settings};

pub(super) fn run(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let Ok(settings) = Settings::from_text(&text) else { return };
    let rewritten = settings.to_text(&text).expect("what was read is TOML");
    let again = Settings::from_text(&rewritten).expect("what is written is read");
    for setting in SETTINGS {
        assert_eq!(settings.find(setting.name), again.find(setting.name), "{}", setting.name);
    }
}
