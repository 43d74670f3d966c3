//! Synthetic values that compress about as well as what caches hold. Each is a function of its number.

use std::fmt::Write;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    /// A JSON object of about 130 bytes.
    Row,
    /// A nested JSON object of about 850 bytes.
    Record,
    /// An HTML page of about 30 KB.
    Page,
    /// 850 random bytes.
    Random,
}

/// A linear congruential generator, with its upper bits mixed down.
struct Source(u64);

impl Source {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        ((self.0 ^ self.0 >> 29).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 24) % end
    }

    /// Words of a vocabulary of 8,192, whose frequencies follow Zipf's law.
    fn words(&mut self, count: usize) -> String {
        let word = |_| {
            let magnitude = self.below(13);
            let mut letters = Source((1 << magnitude) + self.below(1 << magnitude));
            (0..2 + magnitude / 2)
                .map(|_| char::from(b"eeettaaooiinnsshrrdlcumwfgypb"[letters.below(29) as usize]))
                .collect()
        };
        (0..count).map(word).collect::<Vec<String>>().join(" ")
    }

    fn time(&mut self) -> String {
        let [month, day, hour, minute, second] = [12, 28, 23, 59, 59].map(|end| 1 + self.below(end));
        format!("2026-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z")
    }

    fn row(&mut self) -> String {
        let (id, name, user, score, time) =
            (self.below(1 << 30), self.words(3), self.words(1), self.below(999), self.time());
        format!(
            r#"{{"id":{id},"name":"{name}","email":"{user}@example.com","active":true,"score":{score},"created_at":"{time}"}}"#
        )
    }

    fn record(&mut self) -> String {
        let token: String = (0..4).map(|_| format!("{:08x}", self.below(1 << 32))).collect::<Vec<_>>().concat();
        let item = |_| {
            let [sku, quantity, cents] = [100_000, 9, 9999].map(|end| self.below(end));
            format!(r#"{{"sku":"SKU-{sku:05}","quantity":{quantity},"price_cents":{cents},"currency":"EUR"}}"#)
        };
        let items = (0..4).map(item).collect::<Vec<_>>().join(",");
        let (title, text, time, customer) = (self.words(6), self.words(48), self.time(), self.row());
        let head = format!(r#""token":"{token}","title":"{title}","description":"{text}""#);
        format!(r#"{{{head},"updated_at":"{time}","customer":{customer},"items":[{items}]}}"#)
    }

    /// Half of a page is the navigation that all pages have.
    fn page(&mut self) -> String {
        let (mut page, mut site) = (format!("<!doctype html><title>{}</title><nav>", self.words(5)), Source(0));
        for _ in 0..200 {
            let _ = write!(
                page,
                r#"<li class="chapter"><a href="/docs/{}.html">{}</a></li>"#,
                site.words(1),
                site.words(3)
            );
        }
        for _ in 0..25 + self.below(20) {
            let _ =
                write!(page, r#"<section><h2 class="title">{}</h2><p>{}</p></section>"#, self.words(4), self.words(60));
        }
        page
    }
}

impl Shape {
    pub fn value(self, number: u64) -> Vec<u8> {
        let mut source = Source(number);
        match self {
            Self::Row => source.row().into(),
            Self::Record => source.record().into(),
            Self::Page => source.page().into(),
            Self::Random => (0..850).map(|_| source.below(256) as u8).collect(),
        }
    }
}
