//! The version of Linux.

/// Returns the first three numbers in the output of `uname -r`. A missing number counts as zero.
#[doc(hidden)]
pub fn kernel_version(release: &str) -> [u32; 3] {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit());
    std::array::from_fn(|_| {
        numbers
            .next()
            .and_then(|number| number.parse().ok())
            .unwrap_or(0)
    })
}
