//! The image of the anchor container, built in memory so that no registry is needed.
//!
//! It holds one file: a static executable of about 200 bytes that sleeps until it is killed.

use std::io;

/// The tag changes whenever the content does.
pub(super) const REPOSITORY: &str = "shoal-anchor";
pub(crate) const TAG: &str = "1";
pub(super) const EXECUTABLE: &str = "pause";

const LOAD_ADDRESS: u64 = 0x40_0000;
const ELF_HEADER_BYTES: u16 = 64;
const PROGRAM_HEADER_BYTES: u16 = 56;

/// Returns the ELF machine number and the machine code for a Rust architecture name.
fn machine_code(architecture: &str) -> Option<(u16, Vec<u8>)> {
    match architecture {
        // loop: mov eax, 34 (pause); syscall; jmp loop
        "x86_64" => Some((62, vec![0xb8, 34, 0, 0, 0, 0x0f, 0x05, 0xeb, 0xf7])),
        // aarch64 has no pause system call. ppoll without descriptors or a timeout is equivalent.
        "aarch64" => {
            let instructions: [u32; 7] = [
                0xd280_0000, // loop: mov x0, 0
                0xd280_0001, // mov x1, 0
                0xd280_0002, // mov x2, 0
                0xd280_0003, // mov x3, 0
                0xd280_0928, // mov x8, 73 (ppoll)
                0xd400_0001, // svc 0
                0x17ff_fffa, // b loop
            ];
            Some((183, instructions.into_iter().flat_map(u32::to_le_bytes).collect()))
        }
        _ => None,
    }
}

/// A little-endian ELF64 executable that maps the whole file and starts at the code after the headers.
fn executable(architecture: &str) -> Option<Vec<u8>> {
    const PT_LOAD: u32 = 1;
    const PT_GNU_STACK: u32 = 0x6474_e551;
    const READ_EXECUTE: u32 = 5;
    const READ_WRITE: u32 = 6;
    let (machine, code) = machine_code(architecture)?;
    let headers = u64::from(ELF_HEADER_BYTES + 2 * PROGRAM_HEADER_BYTES);
    let size = headers + code.len() as u64;
    let mut file = b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0".to_vec();
    // Type (executable), machine, version.
    file.extend([2, machine].into_iter().flat_map(u16::to_le_bytes));
    file.extend(1_u32.to_le_bytes());
    // Entry point, offsets of the program and section headers, flags.
    let offsets = [LOAD_ADDRESS + headers, u64::from(ELF_HEADER_BYTES), 0];
    file.extend(offsets.into_iter().flat_map(u64::to_le_bytes));
    file.extend(0_u32.to_le_bytes());
    // Two program headers, no sections.
    let counts = [ELF_HEADER_BYTES, PROGRAM_HEADER_BYTES, 2, 0, 0, 0];
    file.extend(counts.into_iter().flat_map(u16::to_le_bytes));
    // Each: type and flags, then offset, virtual and physical address, size in the file and in memory, alignment.
    let segments = [
        ([PT_LOAD, READ_EXECUTE], [0, LOAD_ADDRESS, LOAD_ADDRESS, size, size, 0x1_0000]),
        ([PT_GNU_STACK, READ_WRITE], [0; 6]),
    ];
    for (kind, layout) in segments {
        file.extend(kind.into_iter().flat_map(u32::to_le_bytes));
        file.extend(layout.into_iter().flat_map(u64::to_le_bytes));
    }
    file.extend(code);
    Some(file)
}

/// Builds the root file system as a tar archive for `docker import`. On an unsupported architecture the executable is
/// empty, so the container can be created but does not start.
pub(super) fn archive() -> io::Result<Vec<u8>> {
    let content = executable(std::env::consts::ARCH).unwrap_or_default();
    let mut header = tar::Header::new_ustar();
    header.set_mode(0o555);
    header.set_size(content.len() as u64);
    let mut archive = tar::Builder::new(Vec::new());
    archive.append_data(&mut header, EXECUTABLE, content.as_slice())?;
    archive.into_inner()
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn the_executable_sleeps_until_it_is_killed() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("image.tar");
        std::fs::write(&file, archive().unwrap()).unwrap();
        // Unpack in another process, because a file that this process has open for writing cannot be executed.
        let unpacked = Command::new("tar").arg("-xf").arg(&file).current_dir(&directory).status();
        assert!(unpacked.unwrap().success());
        let mut child = Command::new(directory.path().join(EXECUTABLE)).spawn().unwrap();
        let deadline = Instant::now() + Duration::from_secs(30);
        let stat = format!("/proc/{}/stat", child.id());
        let sleeps = || std::fs::read_to_string(&stat).unwrap().contains("(pause) S ");
        while !sleeps() && child.try_wait().unwrap().is_none() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(10));
        }
        let slept = sleeps();
        child.kill().unwrap();
        assert_eq!((slept, child.wait().unwrap().signal()), (true, Some(9)));
    }
}
