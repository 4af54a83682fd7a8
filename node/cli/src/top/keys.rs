//! Parses the bytes that a terminal in raw mode sends into keys.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Key {
    Up,
    Down,
    PageUp,
    PageDown,
    Home,
    End,
    Enter,
    Escape,
    /// Ctrl-C or Ctrl-D.
    Interrupt,
    Char(char),
}

/// Parses one read. A terminal writes an escape sequence at once, so an escape at the end of a read is the Escape key.
pub(super) fn parse(mut bytes: &[u8]) -> Vec<Key> {
    let mut keys = Vec::new();
    while let [first, rest @ ..] = bytes {
        bytes = rest;
        keys.extend(match (first, rest) {
            (0x1b, [b'[' | b'O', sequence @ ..]) => {
                let last = sequence.iter().position(|byte| (b'@'..=b'~').contains(byte));
                let (sequence, rest) = sequence.split_at(last.map_or(sequence.len(), |at| at + 1));
                bytes = rest;
                parse_sequence(sequence)
            }
            (0x1b, _) => Some(Key::Escape),
            (b'\r' | b'\n', _) => Some(Key::Enter),
            (3 | 4, _) => Some(Key::Interrupt),
            (b'k', _) => Some(Key::Up),
            (b'j', _) => Some(Key::Down),
            (b'g', _) => Some(Key::Home),
            (b'G', _) => Some(Key::End),
            _ => first.is_ascii_graphic().then_some(Key::Char(char::from(*first))),
        });
    }
    keys
}

fn parse_sequence(sequence: &[u8]) -> Option<Key> {
    Some(match sequence {
        b"A" => Key::Up,
        b"B" => Key::Down,
        b"5~" => Key::PageUp,
        b"6~" => Key::PageDown,
        b"H" | b"1~" | b"7~" => Key::Home,
        b"F" | b"4~" | b"8~" => Key::End,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_read_can_hold_several_keys() {
        let keys = [Key::Up, Key::Down, Key::PageDown, Key::Char('m'), Key::Enter, Key::Escape];
        assert_eq!(parse(b"\x1b[A\x1bOB\x1b[6~m\r\x1b"), keys);
    }

    #[test]
    fn unknown_and_truncated_sequences_are_not_read_as_letters() {
        assert_eq!(parse(b"\x1b[1;5q\x1b[15~\xc3\xbc\x03\x1b[1"), [Key::Interrupt]);
    }
}
