//! Reads the receipt that `leasehold renew` and `leasehold checkin` present.

use std::io::{IsTerminal, Read, stdin};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use leasehold_types::file_text;
use leasehold_types::limits::RECEIPT_BYTES_MAX;

use super::Failure;

#[derive(Debug, Args)]
pub(super) struct ReceiptArgument {
    /// The receipt, as `checkout` or the last `renew` printed it, or `@FILE` to read it from a
    /// file. Without this argument, the command reads standard input, which other users can't see.
    #[arg(value_name = "RECEIPT")]
    receipt: Option<String>,
}

/// How much of a file or of standard input is read. This fits the whole output of `checkout` or
/// `renew`, which ends with the receipt.
const MAX_RECEIPT_INPUT_BYTES: u64 = 64 << 10;

impl ReceiptArgument {
    /// Reads the receipt from standard input, from a file or from the argument. An argument is not
    /// safe on a shared machine, because every user can read it, and anyone who has a receipt can
    /// end its checkout.
    pub(super) fn read(&self) -> Result<Vec<u8>, Failure> {
        let text = match self.receipt.as_deref() {
            None | Some("-") if stdin().is_terminal() => {
                return Err(Failure::usage(
                    "give the receipt: on standard input, as in `leasehold checkout cpa | \
                     leasehold checkin`, as @FILE, or as an argument, which other users can see",
                ));
            }
            None | Some("-") => read_text(stdin().lock(), "standard input")?,
            Some(argument) => match argument.strip_prefix('@') {
                Some(path) => {
                    let file = std::fs::File::open(path);
                    read_text(file.map_err(|error| read_failure(path, &error))?, path)?
                }
                None => argument.to_owned(),
            },
        };
        parse_receipt(&text).map_err(Failure::usage)
    }
}

fn read_text(reader: impl Read, name: &str) -> Result<String, Failure> {
    let mut bytes = Vec::new();
    let read = reader.take(MAX_RECEIPT_INPUT_BYTES).read_to_end(&mut bytes);
    read.map_err(|error| read_failure(name, &error))?;
    file_text::decode(&bytes).map_err(|error| Failure::usage(format!("{name} is no text: {error}")))
}

fn read_failure(name: &str, error: &std::io::Error) -> Failure {
    Failure::usage(format!("{name} can't be read: {error}"))
}

/// Parses the receipt in the last line. `checkout` and `renew` print text for people before it.
fn parse_receipt(text: &str) -> Result<Vec<u8>, String> {
    let line = text.lines().map(str::trim).rfind(|line| !line.is_empty()).unwrap_or_default();
    let bytes = STANDARD.decode(line).map_err(|_| {
        "this is no receipt: give it exactly as `leasehold checkout` printed it".to_owned()
    })?;
    if bytes.is_empty() || bytes.len() > RECEIPT_BYTES_MAX {
        return Err(format!("{} bytes: a receipt has 1 to {RECEIPT_BYTES_MAX}", bytes.len()));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_output_of_checkout_is_accepted_as_a_receipt() {
        assert_eq!(parse_receipt("granted for 30000 ms; renew it\nAQID\n\n"), Ok(vec![1, 2, 3]));
        assert_eq!(parse_receipt(" AQID "), Ok(vec![1, 2, 3]));
        for wrong in ["%", "denied", "AQI"] {
            assert!(parse_receipt(wrong).unwrap_err().contains("no receipt"), "{wrong}");
        }
        let error = parse_receipt(&"AAAA".repeat(100)).unwrap_err();
        assert!(error.contains("300 bytes: a receipt has 1 to 256"), "{error}");
    }

    #[test]
    fn a_receipt_is_read_from_a_file_and_the_error_names_a_missing_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "AQID\n").unwrap();
        let read_from = |path: &str| ReceiptArgument { receipt: Some(format!("@{path}")) }.read();
        assert_eq!(read_from(file.path().to_str().unwrap()).unwrap(), [1, 2, 3]);
        assert!(format!("{:?}", read_from("/nowhere").unwrap_err()).contains("/nowhere"));
    }
}
