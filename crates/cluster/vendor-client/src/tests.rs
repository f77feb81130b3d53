//! Tests how the client for the vendor's server (the License Node) handles proxies, captive portals
//! and misbehaving servers. Each such response must yield an error that names the cause, and no
//! server may make the client hang.
//!
//! [`start_server`] plays the other side: a TCP server on loopback that writes canned bytes.

use std::time::Duration;

use leasehold_types::exchange::{CONTENT_TYPE, ExchangeStep};
use leasehold_types::names::Url;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::*;

const REPORT: &[u8] = b"a sealed report";
/// The client's timeout for a whole response.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(400);

/// Starts a server that answers one report with `response`. If `repeated_chunk` is not empty, the
/// server then sends it endlessly, with a `pause` after each.
async fn start_server(response: String, repeated_chunk: Vec<u8>, pause: Duration) -> Url {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut request = Vec::new();
        while !request.ends_with(REPORT) {
            assert!(stream.read_buf(&mut request).await.unwrap() > 0, "the report is cut short");
        }
        stream.write_all(response.as_bytes()).await.unwrap();
        while !repeated_chunk.is_empty() && stream.write_all(&repeated_chunk).await.is_ok() {
            tokio::time::sleep(pause).await;
        }
    });
    url.parse().unwrap()
}

async fn exchange(url: &Url) -> Result<VendorAnswer, VendorRequestError> {
    let settings = CloudSettings::default();
    let rejected_credentials = RejectedProxyCredentials::default();
    let client =
        VendorClient::with_timeout(&settings, &rejected_credentials, REQUEST_TIMEOUT).unwrap();
    client.exchange(url, REPORT.to_vec()).await
}

/// Many sites lock an account after some wrong passwords.
#[tokio::test]
async fn a_proxy_password_is_sent_verbatim_and_not_retried_after_a_rejection() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = format!("http://{}", listener.local_addr().unwrap());
    let requests = tokio::spawn(async move {
        let mut requests = Vec::new();
        for _ in 0..2 {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = Vec::new();
            while !request.ends_with(REPORT) {
                assert!(stream.read_buf(&mut request).await.unwrap() > 0);
            }
            let head = b"HTTP/1.1 407 Proxy Authentication Required\r\nContent-Length: 0\r\n\r\n";
            stream.write_all(head).await.unwrap();
            requests.push(String::from_utf8_lossy(&request).to_lowercase());
        }
        requests
    });
    let password_file =
        std::env::temp_dir().join(format!("leasehold-proxy-{}", std::process::id()));
    let settings = CloudSettings {
        proxy: Some(proxy),
        proxy_user: Some("leasehold".to_owned()),
        proxy_password_file: Some(password_file.clone()),
        ..CloudSettings::default()
    };
    let rejected_credentials = RejectedProxyCredentials::default();
    let url: Url = "http://licenses.example".parse().unwrap();
    for text in ["\u{FEFF}blue%20sky\n", "green"] {
        std::fs::write(&password_file, text).unwrap();
        let client = VendorClient::new(&settings, &rejected_credentials).unwrap();
        let failure = client.exchange(&url, REPORT.to_vec()).await.unwrap_err();
        assert_eq!(failure.step, ExchangeStep::Proxy, "{failure:?}");
        let second_client = VendorClient::new(&settings, &rejected_credentials);
        assert!(matches!(second_client, Err(CloudSettingsError::RejectedPassword { .. })));
    }
    std::fs::remove_file(&password_file).unwrap();
    // The Base64 of `leasehold:blue%20sky`: the password was not percent-decoded, and has lost the
    // file's byte order mark.
    let expected_header = "proxy-authorization: basic bGVhc2Vob2xkOmJsdWUlMjBza3k=".to_lowercase();
    assert!(requests.await.unwrap()[0].contains(&expected_header));
}

/// The end of a response without a body.
const EMPTY_BODY: &str = "Content-Length: 0\r\n\r\n";

/// Returns the end of a response whose body is a login page.
fn html_body() -> String {
    let page = "<html><head><title> Please sign in </title></head></html>";
    format!("Content-Type: text/html\r\nContent-Length: {}\r\n\r\n{page}", page.len())
}

/// Checks that `response`, which starts at the status code, makes an exchange fail at `step`, with
/// `expected` in the message.
async fn assert_diagnosis(response: &str, step: ExchangeStep, expected: &str) {
    let url = start_server(format!("HTTP/1.1 {response}"), Vec::new(), REQUEST_TIMEOUT).await;
    let failure = exchange(&url).await.unwrap_err();
    assert_eq!(failure.step, step, "{response}: {failure:?}");
    assert!(failure.message.as_str().contains(expected), "{response}: {failure:?}");
}

#[tokio::test]
async fn each_unexpected_response_of_a_server_is_diagnosed() {
    let html = html_body();
    let rows = [
        (format!("200 OK\r\n{html}"), "another service answered: “Please sign in”"),
        (
            format!("302 Found\r\nLocation: http://portal.example/\r\n{EMPTY_BODY}"),
            "to http://portal.example/ is not followed",
        ),
        (format!("307 Temporary Redirect\r\n{EMPTY_BODY}"), "to nowhere is not followed"),
        (format!("502 Bad Gateway\r\n{EMPTY_BODY}"), "Tell your vendor"),
        (format!("504 Gateway Timeout\r\nServer: nginx\r\n{EMPTY_BODY}"), "Tell your vendor"),
        (format!("500 Internal Server Error\r\n{EMPTY_BODY}"), "Tell your vendor"),
        (format!("400 Bad Request\r\n{EMPTY_BODY}"), "the vendor does not know this cluster"),
        (format!("404 Not Found\r\n{html}"), "404 Not Found: is this the URL"),
        (format!("503 Service Unavailable\r\n{EMPTY_BODY}"), "the License Node is busy"),
        (
            format!("503 Service Unavailable\r\nServer: nginx\r\nRetry-After: 60\r\n{EMPTY_BODY}"),
            "the License Node is busy",
        ),
    ];
    for (response, expected) in rows {
        assert_diagnosis(&response, ExchangeStep::Answer, expected).await;
    }
}

#[tokio::test]
async fn each_response_that_a_proxy_sends_or_alters_is_blamed_on_the_proxy() {
    let html = html_body();
    let rows = [
        (format!("407 Proxy Authentication Required\r\n{EMPTY_BODY}"), "see [cloud] proxy_user"),
        (
            format!("502 Bad Gateway\r\nVia: 1.1 proxy\r\n{EMPTY_BODY}"),
            "the proxy can't reach the License Node",
        ),
        (
            format!("503 Service Unavailable\r\nServer: squid/5.7\r\n{EMPTY_BODY}"),
            "can't reach the License Node: 503 Service Unavailable, says “squid/5.7”",
        ),
        (
            format!("403 Forbidden\r\nServer: squid/5.7\r\n{html}"),
            "says “squid/5.7”: allow this URL",
        ),
        (format!("413 Payload Too Large\r\n{html}"), "allow requests of 1 MiB"),
        (format!("200 OK\r\nContent-Encoding: gzip\r\n{html}"), "compresses the answer"),
        (
            format!(
                "200 OK\r\nVia: 1.1 squid\r\nAge: 90\r\nContent-Type: {CONTENT_TYPE}\r\n{EMPTY_BODY}"
            ),
            "repeats an old answer, says “1.1 squid”: exempt this URL",
        ),
    ];
    for (response, expected) in rows {
        assert_diagnosis(&response, ExchangeStep::Proxy, expected).await;
    }
}

#[tokio::test]
async fn a_license_node_can_ask_for_a_later_retry_or_report_an_unknown_key() {
    let head = "HTTP/1.1 429 Too Many Requests\r\nRetry-After: 120\r\nContent-Length: 0\r\n\r\n";
    let url = start_server(head.to_owned(), Vec::new(), REQUEST_TIMEOUT).await;
    assert_eq!(exchange(&url).await.unwrap_err().retry_after_ms, 120_000);
    let head = "HTTP/1.1 409 Conflict\r\nContent-Length: 0\r\n\r\n";
    let url = start_server(head.to_owned(), Vec::new(), REQUEST_TIMEOUT).await;
    assert_eq!(exchange(&url).await, Ok(VendorAnswer::UnknownKey));
}

#[tokio::test]
async fn too_long_too_slow_and_garbled_answers_end_in_an_error() {
    let valid_head = "HTTP/1.1 200 OK\r\nContent-Type: application/vnd.leasehold.exchange\r\n\r\n";
    let flood = start_server(valid_head.to_owned(), vec![7; 64 << 10], Duration::ZERO).await;
    let drip = start_server(valid_head.to_owned(), vec![7], REQUEST_TIMEOUT / 10).await;
    let silence = start_server("HTTP/1.1".to_owned(), vec![b' '], REQUEST_TIMEOUT * 10).await;
    let garbage =
        start_server("SSH-2.0-OpenSSH_9.2\r\n".to_owned(), Vec::new(), REQUEST_TIMEOUT).await;
    let rows = [
        (flood, "this is not the answer of a License Node"),
        (drip, "no complete answer in time: the connection opened, so ask your vendor"),
        (silence, "no complete answer in time: the connection opened, so ask your vendor"),
        (garbage, "Is this the URL of a License Node?"),
    ];
    for (url, expected) in rows {
        let result = tokio::time::timeout(REQUEST_TIMEOUT * 5, exchange(&url)).await;
        let failure = result.expect("the client gives up in time").unwrap_err();
        assert_eq!(failure.step, ExchangeStep::Answer, "{failure:?}");
        assert!(failure.message.as_str().contains(expected), "{expected}: {failure:?}");
    }
}

#[tokio::test]
async fn a_refused_connection_suggests_a_firewall() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
    drop(listener);
    let failure = exchange(&url).await.unwrap_err();
    assert_eq!(failure.step, ExchangeStep::Connect);
    assert!(failure.message.as_str().contains("does a firewall block this node"), "{failure:?}");
}

#[test]
fn each_invalid_setting_is_rejected() {
    let proxy = |address: &str| CloudSettings {
        proxy: Some(address.to_owned()),
        ..CloudSettings::default()
    };
    for good in ["http://proxy.example:3128", "http://[::1]:8080/"] {
        assert!(proxy(good).validate().is_ok(), "{good}");
    }
    for bad in ["proxy:3128", "http://proxy", "http://proxy:0", "socks5://p:1"] {
        assert!(
            matches!(proxy(bad).validate(), Err(CloudSettingsError::InvalidProxy { .. })),
            "{bad}"
        );
    }
    let with_user = proxy("http://a@proxy:1").validate();
    assert!(matches!(with_user, Err(CloudSettingsError::CredentialsInProxy)));
    let user = Some("leasehold".to_owned());
    let user_without_password = CloudSettings { proxy_user: user, ..proxy("http://proxy:1") };
    assert!(matches!(
        user_without_password.validate(),
        Err(CloudSettingsError::IncompleteProxyUser)
    ));
    let ca_only_without_file = CloudSettings { ca_only: true, ..CloudSettings::default() };
    assert!(matches!(ca_only_without_file.validate(), Err(CloudSettingsError::MissingCaFile)));
    let missing_file =
        CloudSettings { ca_file: Some("/nowhere".into()), ..CloudSettings::default() };
    assert!(matches!(
        VendorClient::new(&missing_file, &RejectedProxyCredentials::default()),
        Err(CloudSettingsError::Unreadable { .. })
    ));
    let not_pem = CloudSettings { ca_file: Some("Cargo.toml".into()), ..CloudSettings::default() };
    assert!(matches!(
        VendorClient::new(&not_pem, &RejectedProxyCredentials::default()),
        Err(CloudSettingsError::InvalidCaFile(leasehold_transport::TlsError::NotPem { .. }))
    ));
}
