//! Reads the access key of a bucket from key files, or leaves that to AWS's SDK. Errors name a file, and never its text.

use std::io;
use std::path::Path;

use attic_store::bucket::s3::{AccessKeyPart, S3Credentials};

use crate::sys::file::{FileError, read_secret};
use crate::sys::tls::client_config;

/// Credentials from the environment, an AWS profile or a role.
pub(crate) fn from_aws_settings(region: &str) -> S3Credentials {
    S3Credentials::from_aws_chain(region, client_config(Vec::new()))
}

/// Reads a key's ID and its secret. Blocks on the disk.
pub(crate) fn read_files(id: &Path, secret: &Path) -> Result<(String, String), FileError> {
    Ok((read_file(id, ID)?, read_file(secret, SECRET)?))
}

/// Reads a file that has either the value alone, or a line that assigns it to the variable `name`.
fn read_file(path: &Path, (part, name): (AccessKeyPart, &str)) -> Result<String, FileError> {
    let text = read_secret(path)?;
    let assigned = text.lines().find_map(|line| {
        let line = line.trim_start().trim_start_matches("export ");
        let (label, value) = line.split_once('=')?;
        label.trim().eq_ignore_ascii_case(name).then_some(value)
    });
    let problem: &str = match part.parse(assigned.unwrap_or(&text)) {
        Ok("") => "is empty",
        Ok(value) if assigned.is_some() && value.contains(" #") => "is followed by a comment",
        Ok(value) if assigned.is_none() && has_label(value) => {
            &format!("has a label other than `{name}=`")
        }
        Ok(value) => return Ok(value.to_owned()),
        Err(problem) => problem,
    };
    let message =
        format!("it {problem}: it must hold one part of the access key, and nothing else");
    Err(FileError::new("read", path, io::Error::other(message)))
}

/// Whether a line looks like `Secret key: …` or `OTHER_KEY=…`. A secret may have `:` and `=` too, so only a word
/// that labels use counts. One that does begin like a label can be assigned to its variable.
fn has_label(line: &str) -> bool {
    // Base64 may end in `=`.
    let Some((label, _)) = line.trim_end_matches('=').split_once([':', '=']) else {
        return false;
    };
    let label = label.to_ascii_lowercase();
    LABEL_WORDS.into_iter().any(|word| label.contains(word))
}

const LABEL_WORDS: [&str; 5] = ["key", "secret", "password", "token", "aws_"];
const ID: (AccessKeyPart, &str) = (AccessKeyPart::Id, "AWS_ACCESS_KEY_ID");
const SECRET: (AccessKeyPart, &str) = (AccessKeyPart::Secret, "AWS_SECRET_ACCESS_KEY");

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;
    use crate::sys::log::chain;

    fn read(part: (AccessKeyPart, &str), bytes: &[u8]) -> Result<String, String> {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(bytes).unwrap();
        read_file(file.path(), part).map_err(|error| chain(&error))
    }

    #[test]
    fn a_key_file_is_read_however_it_was_saved() {
        let utf16 = "\u{feff}GK31\r\n".encode_utf16().flat_map(u16::to_le_bytes);
        assert_eq!(read(ID, &utf16.collect::<Vec<_>>()).as_deref(), Ok("GK31"));
        for saved in [
            "GK31",
            "\u{feff}GK31\r\n\r\n",
            " GK31\u{a0}",
            "aws_access_key_id = GK31\n",
            "export AWS_SECRET_ACCESS_KEY=s\r\nexport AWS_ACCESS_KEY_ID=GK31\r\n",
        ] {
            assert_eq!(
                read(ID, saved.as_bytes()).as_deref(),
                Ok("GK31"),
                "{saved:?}"
            );
        }
        for secret in ["a+/b==", "aKey+/==", "a:b=c", "pass wörd,", "# it's"] {
            assert_eq!(read(SECRET, secret.as_bytes()).as_deref(), Ok(secret));
        }
        let assigned = read(SECRET, b"AWS_SECRET_ACCESS_KEY=key:1");
        assert_eq!(assigned.as_deref(), Ok("key:1"));
    }

    #[test]
    fn a_bad_key_file_is_refused_without_its_text() {
        for (part, saved, problem) in [
            (ID, "\n", "is empty"),
            (ID, "GK31\nsesame\n", "several lines"),
            (ID, "Key ID: sesame", "a space"),
            (ID, "sesame…", "outside ASCII"),
            (ID, "\u{200b}sesame", "invisible character"),
            (ID, "AWS_SECRET_ACCESS_KEY=sesame", "a label"),
            (SECRET, "Secret key: sesame", "a label"),
            (SECRET, "AWS_ACCESS_KEY_ID=sesame\n", "a label"),
            (SECRET, "MINIO_ROOT_PASSWORD=sesame==", "a label"),
            (SECRET, r#"{"SecretAccessKey": "sesame"}"#, "a label"),
            (SECRET, "sesame # cache", "a comment"),
            (SECRET, "AWS_SECRET_ACCESS_KEY=sesame # cache", "a comment"),
            (SECRET, "AWS_SECRET_ACCESS_KEY=sesame #cache", "a comment"),
            (SECRET, "'sesame'\n", "in quotes"),
            (SECRET, "sesame\u{1b}[0m", "control character"),
            (SECRET, "sesame\u{200b}", "invisible character"),
        ] {
            let error = read(part, saved.as_bytes()).unwrap_err();
            assert!(
                error.contains(problem) && !error.contains("sesame"),
                "{error}"
            );
        }
    }
}
