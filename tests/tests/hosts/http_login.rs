//! A browser logs in to Django's admin site through the ingress, over HTTPS and HTTP/2.
//!
//! The form needs its CSRF cookie and the forwarded scheme and host. Each replica has its own database, so the session also
//! needs the sticky cookie.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use tests::browser::Browser;
use tests::image::BUSYBOX;
use tests::load::in_netns;
use tests::{Options, Testbed, require, secs, wait_for, words};

const TIMEOUT: Duration = secs(180);
const ENTER: &str = "\u{e007}";
/// Runs a new project with this machine's Django, whose `/usr` is mounted.
const DJANGO: &str = r#"set -e; ln -s usr/lib usr/lib64 /; cd /tmp
/usr/bin/python3 -m django startproject shop .
echo 'SECURE_PROXY_SSL_HEADER = ("HTTP_X_FORWARDED_PROTO", "https")' >>shop/settings.py
echo 'SECURE_SSL_REDIRECT = SESSION_COOKIE_SECURE = CSRF_COOKIE_SECURE = True' >>shop/settings.py
/usr/bin/python3 manage.py migrate
DJANGO_SUPERUSER_PASSWORD=secret /usr/bin/python3 manage.py createsuperuser --noinput --username ann --email ann@shop.example
exec /usr/bin/python3 manage.py runserver --noreload 0:80"#;

#[test]
fn a_browser_logs_in_to_django_over_http2() -> Result<()> {
    let certificates = tempfile::tempdir()?;
    let issued = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
    fs::write(certificates.path().join("shop.crt"), issued.cert.pem())?;
    fs::write(certificates.path().join("shop.key"), issued.signing_key.serialize_pem())?;
    let flags =
        vec!["--https=:443".into(), format!("--certificates={}", certificates.path().display())];
    let bed = Testbed::cluster_with(Options { flags, ..Options::hosts(1) })?;
    bed.host(0).docker_by_shoal_with(&words(
        "service create --detach --name shop --replicas 2 --stop-signal SIGKILL --env PATH=/bin \
         --mount type=bind,source=/usr,target=/usr,readonly --container-label shoal.probe.ready=tcp://:80 \
         --container-label shoal.probe.ready.period=1s \
         --label traefik.enable=true --label traefik.http.routers.shop.rule=Host(`localhost`) \
         --label traefik.http.services.shop.loadbalancer.server.port=80 \
         --label traefik.http.services.shop.loadbalancer.sticky.cookie.secure=true {} sh -c {}",
        &[BUSYBOX, DJANGO],
    ))?;
    wait_for("two ready replicas", TIMEOUT, || {
        let listed = bed.host(0).docker_by_shoal(["service", "ls"])?;
        require(listed.contains("2/2"), listed)
    })?;
    let directory = bed.directory().to_owned();
    let browsing = in_netns(bed.host(0).engine_pid()?, move || log_in(&directory))?;
    browsing.join().map_err(|_| anyhow!("the browser's thread panicked"))??;
    bed.done()
}

fn log_in(directory: &Path) -> Result<()> {
    let browser = Browser::open(directory, 1280, 900)?;
    wait_for("the login form", TIMEOUT, || {
        browser.navigate("https://localhost/admin/auth/group/add/")?;
        browser.click("#id_username")
    })?;
    let protocol =
        browser.run("return performance.getEntriesByType('navigation')[0].nextHopProtocol")?;
    ensure!(protocol == "h2", "the browser uses {protocol}");
    browser.press("ann")?;
    for (field, input, expected) in
        [("#id_password", "secret", "Add group"), ("#id_name", "staff", "was added successfully")]
    {
        browser.click(field)?;
        browser.press(&format!("{input}{ENTER}"))?;
        wait_for(expected, secs(60), || {
            let text = browser.text("body")?;
            require(text.contains(expected), text)
        })?;
    }
    Ok(())
}
