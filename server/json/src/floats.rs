//! The FPHA option of JSON.SET: rounds arrays of numbers to a narrower floating-point type.

/// A floating-point type of IEEE 754, or bfloat16.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FloatType {
    pub(crate) name: &'static str,
    fraction_bits: i32,
    exponent_max: i32,
}

impl FloatType {
    pub fn named(option: &[u8]) -> Option<Self> {
        let (name, fraction_bits, exponent_max) = match &option.to_ascii_uppercase()[..] {
            b"FP16" => ("F16", 10, 15),
            b"BF16" => ("BF16", 7, 127),
            b"FP32" => ("F32", 23, 127),
            b"FP64" => ("F64", 52, 1023),
            _ => return None,
        };
        Some(Self { name, fraction_bits, exponent_max })
    }

    /// The nearest number of this type, with ties to even.
    fn round(self, number: f64) -> Option<f64> {
        let last_place = libm::ilogb(number).max(1 - self.exponent_max) - self.fraction_bits;
        let rounded = libm::scalbn(libm::scalbn(number, -last_place).round_ties_even(), last_place);
        (libm::ilogb(rounded) <= self.exponent_max).then_some(rounded)
    }

    /// The shortest decimal that stands for the rounded number in this type; `None` if it is out of range.
    pub(crate) fn narrow(self, number: f64) -> Option<f64> {
        let rounded = self.round(number)?;
        let decimals = (0..9).filter_map(|digits| format!("{rounded:.digits$e}").parse().ok());
        let mut exact = decimals.filter(|decimal: &f64| decimal.is_finite() && self.round(*decimal) == Some(rounded));
        Some(exact.next().unwrap_or(rounded))
    }
}
