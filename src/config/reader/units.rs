//! Numbers as people write them: `4GiB`, `1.5 s`, `2048`.

/// The unit of a key or an option. A number without a unit counts in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unit {
    Count,
    Bytes,
    Mib,
    Micros,
    Millis,
    Seconds,
}

const SIZES: &[(&str, u64)] = &[("B", 1), ("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30), ("TiB", 1 << 40)];

const TIMES: &[(&str, u64)] =
    &[("us", 1), ("ms", 1000), ("s", 1_000_000), ("min", 60_000_000), ("h", 3_600_000_000), ("d", 86_400_000_000)];

impl Unit {
    /// Returns the unit that the end of a key's name states.
    pub(crate) fn of_key(key: &str) -> Unit {
        match key.rsplit(['_', '.']).next() {
            Some("bytes" | "mtu") => Unit::Bytes,
            Some("mib") => Unit::Mib,
            Some("us") => Unit::Micros,
            Some("ms") => Unit::Millis,
            Some("s") => Unit::Seconds,
            _ => Unit::Count,
        }
    }

    /// Parses a whole number of this unit. The error says what to give.
    pub(crate) fn parse(self, text: &str) -> Result<u64, String> {
        if let Ok(number) = text.trim().parse() {
            return Ok(number);
        }
        let exact = self.parse_fraction(text)?;
        let whole = exact.round();
        // Decimal fractions are not exact in binary.
        if (exact - whole).abs() > 1e-9 * whole || whole > (1_u64 << 53) as f64 {
            return Err(format!("give a whole number{}", self.name()));
        }
        Ok(whole as u64)
    }

    /// Parses a number of this unit that is not negative. The error says what to give.
    pub(crate) fn parse_fraction(self, text: &str) -> Result<f64, String> {
        let text = text.trim();
        let number = text.trim_end_matches(char::is_alphabetic);
        let (units, own_size) = self.units();
        let size = match &text[number.len()..] {
            "" => Some(own_size),
            "µs" | "μs" if units == TIMES => Some(1),
            "m" if units == TIMES => Some(60_000_000),
            suffix => units.iter().find(|(name, _)| name.eq_ignore_ascii_case(suffix)).map(|(_, size)| *size),
        };
        match (number.trim_end().parse::<f64>(), size) {
            (Ok(number), Some(size)) if number >= 0.0 => Ok(number * size as f64 / own_size as f64),
            _ => Err(self.advice()),
        }
    }

    /// Returns the advice for a value that is no number of this unit.
    pub(crate) fn advice(self) -> String {
        let names: Vec<&str> = self.units().0.iter().map(|(name, _)| *name).collect();
        if names.is_empty() {
            return "give a whole number, 0 or more".to_owned();
        }
        format!("give a number{}, 0 or more, or a number with one of the units {}", self.name(), names.join(", "))
    }

    /// Returns the units that convert to this unit, and its own size among them.
    fn units(self) -> (&'static [(&'static str, u64)], u64) {
        match self {
            Unit::Count => (&[], 1),
            Unit::Bytes => (SIZES, 1),
            Unit::Mib => (SIZES, 1 << 20),
            Unit::Micros => (TIMES, 1),
            Unit::Millis => (TIMES, 1000),
            Unit::Seconds => (TIMES, 1_000_000),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Unit::Count => "",
            Unit::Bytes => " of bytes",
            Unit::Mib => " of MiB",
            Unit::Micros => " of microseconds",
            Unit::Millis => " of milliseconds",
            Unit::Seconds => " of seconds",
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn units_convert_to_the_unit_of_the_key() {
        for (key, text, number) in [
            ("log.capacity_mib", "4GiB", 4096),
            ("log.scrub_interval_s", "1d", 86_400),
            ("log.capacity_mib", " 1.5 gib", 1536),
            ("log.capacity_mib", "2048", 2048),
            ("rdma.slot_bytes", "32KiB", 32_768),
            ("raft.heartbeat_ms", "0.07s", 70),
            ("kafka.topics.a.retention_ms", "7d", 604_800_000),
            ("cpu.spin_us", "1ms", 1000),
            ("shards", "16.0", 16),
        ] {
            assert_eq!(Unit::of_key(key).parse(text), Ok(number), "{key} = {text}");
        }
    }

    #[test]
    fn ambiguous_and_inexact_numbers_are_refused() {
        for (unit, text, advice) in [
            (Unit::Mib, "4GB", "B, KiB, MiB, GiB, TiB"),
            (Unit::Mib, "1,024", "a number of MiB"),
            (Unit::Mib, "100KiB", "a whole number of MiB"),
            (Unit::Millis, "1500us", "a whole number of milliseconds"),
            (Unit::Millis, "4GiB", "us, ms, s"),
            (Unit::Millis, "-1s", "0 or more"),
            (Unit::Seconds, "inf", "a number of seconds"),
            (Unit::Count, "3s", "a whole number"),
        ] {
            assert!(unit.parse(text).unwrap_err().contains(advice), "{text}: {:?}", unit.parse(text));
        }
    }
}
