//! The reader of every text file that a user provides.
//!
//! Editors and shells on Windows write a byte order mark, and often UTF-16. A parser that is given
//! such bytes fails, or worse, skips the first line: that of the first certificate in a PEM file.
//! Line endings are left to the parsers, which all accept CRLF.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use zeroize::Zeroizing;

/// A file that cannot be read, or that is not text.
#[derive(Debug, thiserror::Error)]
#[error("cannot read {}", path.display())]
pub struct ReadError {
    pub path: PathBuf,
    pub source: io::Error,
}

/// Reads a whole file, and [decodes](decode) it. Blocks. The result is the only copy that is not
/// wiped, so the file may hold a secret.
pub fn read(path: impl AsRef<Path>) -> Result<String, ReadError> {
    let path = path.as_ref();
    fs::read(path)
        .and_then(|bytes| decode(&Zeroizing::new(bytes)))
        .map_err(|source| ReadError { path: path.to_owned(), source })
}

/// Decodes UTF-8, or the encoding that a byte order mark names, and removes the mark.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    let mut text = Zeroizing::new(text.into_owned());
    if is_malformed {
        return Err(invalid(format!("it is not valid {}; save it as UTF-8", encoding.name())));
    }
    if text.contains('\0') {
        return Err(invalid("it has NUL bytes, like UTF-16 without a mark; save it as UTF-8"));
    }
    Ok(std::mem::take(&mut *text))
}

/// Like [`read`], for certificates. Parsers skip what they do not recognize, so this rejects the
/// results of joining files that have byte order marks, no final newline, or different encodings.
pub fn read_pem(path: impl AsRef<Path>) -> Result<String, ReadError> {
    let path = path.as_ref();
    let pem = read(path)?;
    check_pem(&pem).map_err(|source| ReadError { path: path.to_owned(), source })?;
    Ok(pem)
}

fn check_pem(pem: &str) -> io::Result<()> {
    for (line, number) in pem.lines().zip(1..) {
        let before = line.split_once("-----BEGIN CERTIFICATE-----").map_or("", |it| it.0);
        if !before.is_empty() && !before.starts_with('#') {
            let why = format!("line {number} has {before:?} before a certificate");
            return Err(invalid(why + "; the certificate must begin its line"));
        }
    }

    let after_last = pem.rsplit_once("-----END ").map_or("", |it| it.1);
    if after_last.lines().any(|line| !line.is_ascii() && !line.starts_with('#')) {
        return Err(invalid("it ends with text in another encoding; save all of it as UTF-8"));
    }
    Ok(())
}

fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_back(bytes: &[u8]) -> Result<String, ReadError> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.toml");
        fs::write(&path, bytes).unwrap();
        read(path)
    }

    #[test]
    fn a_byte_order_mark_selects_the_encoding() {
        for text in ["", "zone = \"Zürich 東京 🦀\"\r\n"] {
            let marked = format!("\u{feff}{text}");
            let utf_16 =
                |order: fn(u16) -> [u8; 2]| Vec::from_iter(marked.encode_utf16().flat_map(order));
            for bytes in [
                text.into(),
                marked.clone().into(),
                utf_16(u16::to_le_bytes),
                utf_16(u16::to_be_bytes),
            ] {
                assert_eq!(read_back(&bytes).unwrap(), text, "{bytes:?}");
            }
        }
    }

    #[test]
    fn no_certificate_of_a_bundle_is_skipped() {
        const PEM: &str = "-----BEGIN CERTIFICATE-----\nAAAAA\n-----END CERTIFICATE-----\n";
        let checked = |bytes: &[u8]| {
            decode(bytes).and_then(|pem| check_pem(&pem)).map_err(|error| error.to_string())
        };
        let utf_16 = |text: &str| Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));

        for good in [format!("\u{feff}{PEM}{PEM}"), format!("# {PEM}Főtanúsítvány\n{PEM}# Zürich")]
        {
            assert_eq!(checked(good.as_bytes()), Ok(()));
        }
        for (bad, cause) in [
            (format!("{PEM}\u{feff}{PEM}").into_bytes(), "line 4 "),
            (format!("{}{PEM}", PEM.trim_end()).into_bytes(), "line 3 "),
            ([PEM.as_bytes(), &utf_16(PEM)].concat(), "it has NUL bytes"),
            ([&utf_16(&format!("\u{feff}{PEM}")), PEM.as_bytes()].concat(), "it ends with text"),
        ] {
            let error = checked(&bad).unwrap_err();
            assert!(error.starts_with(cause), "{error}");
        }
    }

    #[test]
    fn malformed_bytes_are_an_error_with_the_file_and_the_cause() {
        for (bytes, encoding) in [(&b"Z\xfcrich"[..], "UTF-8"), (b"\xff\xfea\0b", "UTF-16LE")] {
            let error = read_back(bytes).unwrap_err();
            assert!(error.to_string().ends_with("node.toml"), "{error}");
            assert_eq!(
                error.source.to_string(),
                format!("it is not valid {encoding}; save it as UTF-8")
            );
        }
    }
}
