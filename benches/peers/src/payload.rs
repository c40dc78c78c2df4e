//! The written value: the round number, then random letters, which are as hard to compress as an endpoint record.

/// Length of the value in bytes.
pub const LEN: usize = 200;
/// Length of the round number in bytes.
const NUMBER_LEN: usize = 8;
/// 64 letters, one for each value of six bits.
const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

/// Returns the value written in a round.
pub fn payload(round: u64) -> String {
    let mut chance = SplitMix64::new(round);
    let mut text = format!("{round:0NUMBER_LEN$}");
    while text.len() < LEN {
        text.push(char::from(LETTERS[(chance.bits() >> 58) as usize]));
    }
    text
}

/// Returns the number of the round in which a value was written.
pub fn round(payload: &[u8]) -> Option<u64> {
    let number = payload.get(..NUMBER_LEN)?;
    std::str::from_utf8(number).ok()?.parse().ok()
}

/// A reproducible random number generator: SplitMix64 (Steele et al., 2014).
#[derive(Clone, Debug)]
pub struct SplitMix64(u64);

impl SplitMix64 {
    /// Creates a generator.
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns 64 random bits.
    pub fn bits(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut bits = self.0;
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        bits ^ (bits >> 31)
    }

    /// Returns a random number in [0, 1).
    pub fn fraction(&mut self) -> f64 {
        (self.bits() >> 11) as f64 / (1_u64 << 53) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payload_contains_its_round() {
        let written = payload(42);

        assert_eq!(written.len(), LEN);
        assert_eq!(round(written.as_bytes()), Some(42));
    }

    #[test]
    fn invalid_payload_has_no_round() {
        assert_eq!(round(b"short"), None);
        assert_eq!(round(b"not-a-number-at-all"), None);
    }
}
