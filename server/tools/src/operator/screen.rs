//! Terminal output that is redrawn while a command runs: status screens and progress bars.

use larder_base::text::printable_lines;
use larder_engine::node::plan::time;
use std::cell::{Cell, RefCell};
use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

/// Width of a progress bar, chosen so that its line fits into 80 columns.
const BAR_WIDTH: u64 = 20;
/// How often a bar is drawn: on a terminal, and in a log.
const BAR_PERIOD: Duration = Duration::from_millis(100);
const BAR_PERIOD_IN_LOG: Duration = Duration::from_secs(10);
/// Delay before the remaining time is estimated, since the speed is unknown at first.
const ESTIMATE_AFTER: Duration = Duration::from_secs(2);

/// Whether output can be redrawn in place. With `TERM=dumb`, escape sequences would be shown literally.
fn can_overwrite(out: &impl IsTerminal) -> bool {
    out.is_terminal() && std::env::var_os("TERM").is_none_or(|name| name != "dumb")
}

/// Shows successive texts on standard output: in place on a terminal, otherwise one below the other.
pub(super) struct Screen {
    overwrites: bool,
    is_clear: Cell<bool>,
}

impl Screen {
    pub fn new(one_below_the_other: bool) -> Self {
        Self { overwrites: !one_below_the_other && can_overwrite(&io::stdout()), is_clear: Cell::new(false) }
    }

    pub fn show(&self, text: &str) -> io::Result<()> {
        let (text, mut out) = (printable_lines(text), io::stdout().lock());
        if self.overwrites && !self.is_clear.replace(true) {
            write!(out, "\x1b[2J")?;
        }
        match self.overwrites {
            // Line by line, so that nothing flickers.
            true => write!(out, "\x1b[H{}\x1b[K\n\x1b[J", text.replace('\n', "\x1b[K\n"))?,
            false => writeln!(out, "{text}")?,
        }
        out.flush()
    }
}

/// A progress line: overwritten in place on a terminal, elsewhere printed once per change.
pub(super) struct Progress {
    silent: bool,
    terminal: bool,
    last: RefCell<String>,
    bar: Cell<Option<Bar>>,
}

/// A progress bar, for work of known size.
#[derive(Clone, Copy)]
struct Bar {
    title: &'static str,
    begun: Instant,
    drawn: Instant,
}

/// The bar, and how long the rest takes at the speed so far.
fn bar_line(title: &str, done: u64, total: u64, what: impl Display, took: Duration) -> String {
    let (done, total) = (done.min(total), total.max(1));
    let filled = "#".repeat((done * BAR_WIDTH / total) as usize);
    let line = format!("{title} [{filled:-<width$}] {:>3} %, {what}", done * 100 / total, width = BAR_WIDTH as usize);
    if took < ESTIMATE_AFTER || done == 0 || done == total {
        return line;
    }
    format!("{line}, {} left", time((took.as_secs_f64() * (total - done) as f64 / done as f64).ceil() as u64))
}

impl Progress {
    pub fn new(silent: bool) -> Self {
        Self { silent, terminal: can_overwrite(&io::stderr()), last: Default::default(), bar: Cell::new(None) }
    }

    pub fn show(&self, text: &str) {
        if self.silent || *self.last.borrow() == text {
            return;
        }
        self.last.replace(text.to_string());
        let (text, mut out) = (printable_lines(text), io::stderr().lock());
        let _ = match self.terminal {
            // Disable line wrapping, so that the text stays on one line in a narrow terminal and can be overwritten.
            true => write!(out, "\r\x1b[K\x1b[?7l{text}\x1b[?7h").and_then(|()| out.flush()),
            false => writeln!(out, "{text}"),
        };
    }

    /// Like `show`, for rapidly changing text, which only a terminal shows.
    pub fn show_often(&self, text: &str) {
        if self.terminal {
            self.show(text);
        }
    }

    /// Shows a progress bar for `done` units of `total`. Timing starts at the first call with this
    /// `title`.
    pub fn show_bar(&self, title: &'static str, done: u64, total: u64, what: impl Display) {
        let now = Instant::now();
        let bar = self.bar.get().filter(|bar| bar.title == title).unwrap_or(Bar { title, begun: now, drawn: now });
        let is_due = now - bar.drawn >= if self.terminal { BAR_PERIOD } else { BAR_PERIOD_IN_LOG };
        self.bar.set(Some(Bar { drawn: if is_due { now } else { bar.drawn }, ..bar }));
        if is_due {
            self.show(&bar_line(title, done, total, what, now - bar.begun));
        }
    }

    /// Ends the line. A bar is erased, since the next message reports the result.
    pub fn end(&self) {
        if self.terminal && !self.last.take().is_empty() {
            let _ = write!(io::stderr(), "{}", if self.bar.take().is_some() { "\r\x1b[K" } else { "\n" });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bar_says_how_long_the_rest_takes() {
        let line = |done, seconds| bar_line("storing", done, 1000, "7 keys", Duration::from_secs(seconds));
        assert_eq!(line(250, 1), "storing [#####---------------]  25 %, 7 keys");
        assert_eq!(line(250, 10), "storing [#####---------------]  25 %, 7 keys, 30 seconds left");
        assert_eq!(line(0, 10), "storing [--------------------]   0 %, 7 keys");
        assert_eq!(line(1200, 10), "storing [####################] 100 %, 7 keys");
    }
}
