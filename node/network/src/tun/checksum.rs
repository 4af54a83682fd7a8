//! The Internet checksum (RFC 1071).

/// The sum of data that includes its correct checksum.
pub(super) const VALID: u16 = 0xffff;

/// Adds the 16-bit words of `bytes` to `initial`, in one's complement arithmetic.
pub(crate) fn sum(initial: u16, bytes: &[u8]) -> u16 {
    // The sum is independent of word size and byte order, and the compiler vectorises this form.
    let (words, rest) = bytes.as_chunks::<4>();
    let mut last = [0; 4];
    last[..rest.len()].copy_from_slice(rest);
    let mut total: u64 = words.iter().map(|word| u64::from(u32::from_le_bytes(*word))).sum();
    total += u64::from(u32::from_le_bytes(last)) + u64::from(initial.swap_bytes());
    while total > 0xffff {
        total = (total & 0xffff) + (total >> 16);
    }
    (total as u16).swap_bytes()
}

/// Returns the sum of the pseudo-header of TCP or UDP. `addresses` holds the source and the destination.
pub(crate) fn pseudo_header_sum(addresses: &[u8], protocol: u8, length: u16) -> u16 {
    sum(sum(length, &[0, protocol]), addresses)
}

/// Replaces the partial sum at `offset` with the checksum of `bytes`. Returns `None` if the offset is out of range.
pub(super) fn complete(bytes: &mut [u8], offset: usize) -> Option<()> {
    let checksum = match !sum(0, bytes) {
        // In UDP, zero means that there is no checksum. Both values are equal in one's complement.
        0 => 0xffff,
        other => other,
    };
    bytes.get_mut(offset..offset + 2)?.copy_from_slice(&checksum.to_be_bytes());
    Some(())
}
