//! The dashboard: one HTML document with inline style and script. It polls the port's JSON routes, and posts the
//! commands of its key browser and console to `/commands`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use sha2::{Digest, Sha256};
use std::sync::LazyLock;

pub(super) struct Dashboard {
    pub html: String,
    /// The Content-Security-Policy. It allows this style and this script, and requests to the node, and nothing else.
    pub policy: String,
}

const HTML: &str = include_str!("dashboard/page.html");
const STYLE: &str = concat!(
    include_str!("dashboard/page.css"),
    include_str!("dashboard/figures.css"),
    include_str!("dashboard/tools.css")
);
/// The scripts, in the order in which they are concatenated.
const SCRIPTS: &[&str] = &[
    include_str!("dashboard/figures.js"),
    include_str!("dashboard/drawing.js"),
    include_str!("dashboard/ring.js"),
    include_str!("dashboard/cluster.js"),
    include_str!("dashboard/keys.js"),
    include_str!("dashboard/views.js"),
    include_str!("dashboard/charts.js"),
    include_str!("dashboard/forecast.js"),
    include_str!("dashboard/overview.js"),
    include_str!("dashboard/links.js"),
    include_str!("dashboard/resp.js"),
    include_str!("dashboard/login.js"),
    include_str!("dashboard/browser.js"),
    include_str!("dashboard/list.js"),
    include_str!("dashboard/levels.js"),
    include_str!("dashboard/tree.js"),
    include_str!("dashboard/json.js"),
    include_str!("dashboard/text.js"),
    include_str!("dashboard/collections.js"),
    include_str!("dashboard/edit.js"),
    include_str!("dashboard/value.js"),
    include_str!("dashboard/console.js"),
    include_str!("dashboard/page.js"),
];

/// The page, assembled on first request.
pub(super) fn page() -> &'static Dashboard {
    static PAGE: LazyLock<Dashboard> = LazyLock::new(|| {
        let script = SCRIPTS.concat();
        let policy = format!(
            "default-src 'none'; style-src {}; script-src {}; connect-src 'self'; img-src data:; base-uri 'none'; \
             form-action 'none'; frame-ancestors 'none'",
            hash(STYLE),
            hash(&script)
        );
        Dashboard { html: HTML.replace("{STYLE}", STYLE).replace("{SCRIPT}", &script), policy }
    });
    &PAGE
}

/// The Content-Security-Policy hash source for an inline element.
fn hash(content: &str) -> String {
    format!("'sha256-{}'", STANDARD.encode(Sha256::digest(content)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_is_complete_and_loads_nothing() {
        let page = page();
        assert!(!page.html.contains("{STYLE}") && !page.html.contains("{SCRIPT}"));
        for foreign in ["src=\"", "@import", "url(", "innerHTML", "insertAdjacentHTML", "document.write", "eval("] {
            assert!(!page.html.contains(foreign), "{foreign}");
        }
        // These sequences would close the inline element early.
        let script = SCRIPTS.concat();
        assert!(!STYLE.contains("</") && !script.contains("</") && !script.contains("<!--"));
        assert!(!page.policy.contains("unsafe"), "{}", page.policy);
    }
}
