//! Which hosts can run an image. Hosts report the kernel's name of their architecture, and images use Go's.

/// Translates the kernel's name of an architecture into Go's. Other names stay as they are.
pub fn go_arch(architecture: &str) -> &str {
    match architecture {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// Whether a host can run programs of the architecture `image` without emulation. An unknown architecture is empty, and fits.
pub fn can_run(host: &str, image: &str) -> bool {
    match (go_arch(host), go_arch(image)) {
        ("", _) | (_, "") | ("amd64" | "i386" | "i686", "386") => true,
        (host, "arm") => host.starts_with("arm"),
        (host, image) => host == image,
    }
}

/// Like [`can_run`], for an image that exists for several architectures. An empty list fits every host.
pub fn can_run_any<'a>(host: &str, images: impl IntoIterator<Item = &'a String>) -> bool {
    let mut images = images.into_iter().peekable();
    images.peek().is_none() || images.any(|image| can_run(host, image))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_runs_its_own_architecture_and_the_32_bit_one() {
        let runnable = |host| {
            let images = ["amd64", "386", "arm64", "arm", "riscv64", ""];
            Vec::from_iter(images.into_iter().filter(|image| can_run(host, image)))
        };
        assert_eq!(runnable("x86_64"), ["amd64", "386", ""]);
        assert_eq!(runnable("aarch64"), ["arm64", "arm", ""]);
        assert_eq!(runnable("armv7l"), ["arm", ""]);
    }
}
