//! Tests the answers of servers that are not a License Node. Each answer is explained, and no
//! server keeps a node waiting.

use std::time::Duration;

use leasehold_types::exchange::{CONTENT_TYPE, ExchangeStep};
use leasehold_types::names::Url;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::*;

const REPORT: &[u8] = b"a sealed report";
/// The client's deadline for a whole answer.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(400);

/// Starts a server that answers a report with `first`. Then it sends `more` again and again, and
/// pauses in between.
async fn start_server(first: String, more: Vec<u8>, pause: Duration) -> Url {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut request = Vec::new();
        while !request.ends_with(REPORT) {
            assert!(stream.read_buf(&mut request).await.unwrap() > 0, "the report is cut short");
        }
        stream.write_all(first.as_bytes()).await.unwrap();
        while !more.is_empty() && stream.write_all(&more).await.is_ok() {
            tokio::time::sleep(pause).await;
        }
    });
    url.parse().unwrap()
}

async fn exchange(url: &Url) -> Result<VendorAnswer, VendorRequestError> {
    let (settings, refused) = (CloudSettings::default(), RejectedProxyCredentials::default());
    let client = CloudClient::with_timeout(&settings, &refused, REQUEST_TIMEOUT).unwrap();
    client.exchange(url, REPORT.to_vec()).await
}

/// Many sites lock an account after some wrong passwords.
#[tokio::test]
async fn a_refused_proxy_password_is_sent_once_as_it_is_and_not_again_until_it_changes() {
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
    let password = std::env::temp_dir().join(format!("leasehold-proxy-{}", std::process::id()));
    let settings = CloudSettings {
        proxy: Some(proxy),
        proxy_user: Some("leasehold".to_owned()),
        proxy_password_file: Some(password.clone()),
        ..CloudSettings::default()
    };
    let refused = RejectedProxyCredentials::default();
    let url: Url = "http://licenses.example".parse().unwrap();
    for text in ["blue%20sky\n", "green"] {
        std::fs::write(&password, text).unwrap();
        let client = CloudClient::new(&settings, &refused).unwrap();
        let failure = client.exchange(&url, REPORT.to_vec()).await.unwrap_err();
        assert_eq!(failure.step, ExchangeStep::Proxy, "{failure:?}");
        let again = CloudClient::new(&settings, &refused);
        assert!(matches!(again, Err(CloudSettingsError::RejectedPassword { .. })));
    }
    std::fs::remove_file(&password).unwrap();
    // `leasehold:blue%20sky`
    let sent = "proxy-authorization: basic bGVhc2Vob2xkOmJsdWUlMjBza3k=".to_lowercase();
    assert!(requests.await.unwrap()[0].contains(&sent));
}

#[tokio::test]
async fn each_answer_that_is_not_from_a_license_node_is_explained() {
    let page = "<html><head><title> Please sign in </title></head></html>";
    let html = format!("Content-Type: text/html\r\nContent-Length: {}\r\n\r\n{page}", page.len());
    let empty = "Content-Length: 0\r\n\r\n";
    let rows = [
        (
            format!("200 OK\r\n{html}"),
            ExchangeStep::Answer,
            "another service answered: “Please sign in”",
        ),
        (
            format!("302 Found\r\nLocation: http://portal.example/\r\n{empty}"),
            ExchangeStep::Answer,
            "to http://portal.example/ is not followed",
        ),
        (
            format!("307 Temporary Redirect\r\n{empty}"),
            ExchangeStep::Answer,
            "to nowhere is not followed",
        ),
        (
            format!("407 Proxy Authentication Required\r\n{empty}"),
            ExchangeStep::Proxy,
            "see [cloud] proxy_user",
        ),
        (
            format!("502 Bad Gateway\r\nVia: 1.1 proxy\r\n{empty}"),
            ExchangeStep::Proxy,
            "the proxy can't reach the License Node",
        ),
        (
            format!("502 Bad Gateway\r\n{empty}"),
            ExchangeStep::Answer,
            "is this the URL of a License Node?",
        ),
        (
            format!("400 Bad Request\r\n{empty}"),
            ExchangeStep::Answer,
            "the vendor does not know this cluster",
        ),
        (
            format!("404 Not Found\r\n{html}"),
            ExchangeStep::Answer,
            "404 Not Found: is this the URL",
        ),
        (
            format!("503 Service Unavailable\r\n{empty}"),
            ExchangeStep::Answer,
            "the License Node is busy",
        ),
        (
            format!("503 Service Unavailable\r\nServer: nginx\r\nRetry-After: 60\r\n{empty}"),
            ExchangeStep::Answer,
            "the License Node is busy",
        ),
        (
            format!("503 Service Unavailable\r\nServer: squid/5.7\r\n{empty}"),
            ExchangeStep::Proxy,
            "can't reach the License Node: 503 Service Unavailable, says “squid/5.7”",
        ),
        (
            format!("403 Forbidden\r\nServer: squid/5.7\r\n{html}"),
            ExchangeStep::Proxy,
            "says “squid/5.7”: allow this URL",
        ),
        (
            format!("413 Payload Too Large\r\n{html}"),
            ExchangeStep::Proxy,
            "allow requests of 1 MiB",
        ),
        (
            format!("200 OK\r\nContent-Encoding: gzip\r\n{html}"),
            ExchangeStep::Proxy,
            "compresses the answer",
        ),
        (
            format!(
                "200 OK\r\nVia: 1.1 squid\r\nAge: 90\r\nContent-Type: {CONTENT_TYPE}\r\n{empty}"
            ),
            ExchangeStep::Proxy,
            "repeats an old answer, says “1.1 squid”: exempt this URL",
        ),
    ];
    for (answer, step, expected) in rows {
        let url = start_server(format!("HTTP/1.1 {answer}"), Vec::new(), REQUEST_TIMEOUT).await;
        let failure = exchange(&url).await.unwrap_err();
        assert_eq!(failure.step, step, "{answer}: {failure:?}");
        assert!(failure.message.as_str().contains(expected), "{answer}: {failure:?}");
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
    let ours = "HTTP/1.1 200 OK\r\nContent-Type: application/vnd.leasehold.exchange\r\n\r\n";
    let flood = start_server(ours.to_owned(), vec![7; 64 << 10], Duration::ZERO).await;
    let drip = start_server(ours.to_owned(), vec![7], REQUEST_TIMEOUT / 10).await;
    let silence = start_server("HTTP/1.1".to_owned(), vec![b' '], REQUEST_TIMEOUT * 10).await;
    let garbage =
        start_server("SSH-2.0-OpenSSH_9.2\r\n".to_owned(), Vec::new(), REQUEST_TIMEOUT).await;
    let rows = [
        (flood, "this is not the answer of a License Node"),
        (drip, "no complete answer in time"),
        (silence, "no complete answer in time"),
        (garbage, "is this the URL of a License Node?"),
    ];
    for (url, expected) in rows {
        let asked = tokio::time::timeout(REQUEST_TIMEOUT * 5, exchange(&url)).await;
        let failure = asked.expect("the client gives up in time").unwrap_err();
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
fn each_wrong_setting_is_refused() {
    let proxy = |address: &str| CloudSettings {
        proxy: Some(address.to_owned()),
        ..CloudSettings::default()
    };
    for good in ["http://proxy.example:3128", "http://[::1]:8080/"] {
        assert!(proxy(good).validate().is_ok(), "{good}");
    }
    for bad in ["proxy:3128", "http://proxy", "http://proxy:0", "http://a@proxy:1", "socks5://p:1"]
    {
        assert!(
            matches!(proxy(bad).validate(), Err(CloudSettingsError::InvalidProxy { .. })),
            "{bad}"
        );
    }
    let user = Some("leasehold".to_owned());
    let half = CloudSettings { proxy_user: user, ..proxy("http://proxy:1") };
    assert!(matches!(half.validate(), Err(CloudSettingsError::IncompleteProxyUser)));
    let no_authority = CloudSettings { ca_only: true, ..CloudSettings::default() };
    assert!(matches!(no_authority.validate(), Err(CloudSettingsError::MissingCaFile)));
    let no_file = CloudSettings { ca_file: Some("/nowhere".into()), ..CloudSettings::default() };
    assert!(matches!(
        CloudClient::new(&no_file, &RejectedProxyCredentials::default()),
        Err(CloudSettingsError::Unreadable { .. })
    ));
    let no_pem = CloudSettings { ca_file: Some("Cargo.toml".into()), ..CloudSettings::default() };
    assert!(matches!(
        CloudClient::new(&no_pem, &RejectedProxyCredentials::default()),
        Err(CloudSettingsError::InvalidCaFile(leasehold_transport::TlsError::NotPem { .. }))
    ));
}
