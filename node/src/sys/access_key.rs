//! Reads the access key of a bucket from key files, or from the variables and files of AWS's tools.
//!
//! All of them may have been saved on Windows, quoted as in a shell, or pasted from a web page.
//! Errors name the file or the variable, and never its text.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

use attic_store::bucket::s3::{AwsSettings, S3Credentials};

use crate::sys::file::{FileError, read_secret};
use crate::sys::text::{decode, unquote};
use crate::sys::tls::client_config;

/// Credentials from the environment, an AWS profile or a role.
pub(crate) fn from_aws_settings(region: &str) -> S3Credentials {
    S3Credentials::from_aws_chain(region, client_config(Vec::new()), read_aws_settings)
}

/// Reads a key's ID and its secret. Blocks on the disk.
pub(crate) fn read_files(id: &Path, secret: &Path) -> Result<(String, String), FileError> {
    Ok((read_file(id, ID)?, read_file(secret, SECRET)?))
}

/// Reads a file that has either the value alone, or a line that assigns it to the variable `name`.
fn read_file(path: &Path, name: &str) -> Result<String, FileError> {
    let text = read_secret(path)?;
    let assigned = text.lines().find_map(|line| {
        let line = line.trim_start().trim_start_matches("export ");
        let (label, value) = line.split_once('=')?;
        unquote(label).eq_ignore_ascii_case(name).then_some(value)
    });
    let value = unquote(assigned.unwrap_or(&text));
    check_key_part(name, &value).map_err(|problem| {
        let message =
            format!("it {problem}: it must hold one part of the access key, and nothing else");
        FileError::new("read", path, io::Error::other(message))
    })?;
    Ok(value)
}

/// Validates a key's ID, secret or session token. A secret is never sent, so it need not be valid in a header.
fn check_key_part(name: &str, value: &str) -> Result<(), &'static str> {
    if value.is_empty() {
        Err("is empty")
    } else if value.contains(char::is_control) {
        Err("has several lines or a control character")
    } else if name != SECRET && !value.bytes().all(|byte| byte.is_ascii_graphic()) {
        Err("has a space or a character outside ASCII")
    } else {
        Ok(())
    }
}

/// Reads the key from the environment, or else the profile files. Fails only if a variable is malformed.
///
/// **Source**: "Credentials providers" in the guide of the AWS SDK for Rust.
pub(crate) fn read_aws_settings() -> io::Result<AwsSettings> {
    let secret = variable(SECRET).or_else(|| variable("SECRET_ACCESS_KEY"));
    if let Some(id) = variable(ID)
        && let Some(secret) = secret
    {
        let checked = |name, value: String| match check_key_part(name, &value) {
            Ok(()) => Ok(value),
            Err(problem) => Err(io::Error::other(format!("{name} {problem}"))),
        };
        return Ok(AwsSettings::Key {
            id: checked(ID, id)?,
            secret: checked(SECRET, secret)?,
            session_token: variable(TOKEN_VARIABLE)
                .map(|token| checked(TOKEN_VARIABLE, token))
                .transpose()?,
        });
    }
    let name = variable("AWS_PROFILE").unwrap_or_else(|| "default".to_owned());
    let config = file_named_by("AWS_CONFIG_FILE", "~/.aws/config");
    let credentials = file_named_by("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials");
    Ok(AwsSettings::Profile {
        origin: format!(
            "profile {name:?} of {} and {}",
            credentials.display(),
            config.display()
        ),
        name,
        config: read_profiles(&config),
        credentials: read_profiles(&credentials),
    })
}

/// An empty variable counts as unset.
fn variable(name: &str) -> Option<String> {
    let value = unquote(&env::var_os(name)?.to_string_lossy());
    (!value.is_empty()).then_some(value)
}

fn file_named_by(name: &str, default: &str) -> PathBuf {
    let path = variable(name).unwrap_or_else(|| default.to_owned());
    if let Some(below) = path.strip_prefix("~/")
        && let Some(home) = env::var_os("HOME")
    {
        return Path::new(&home).join(below);
    }
    path.into()
}

/// A file that cannot be read counts as empty, as for AWS's tools: a role may still have a key.
fn read_profiles(path: &Path) -> String {
    let bytes = fs::read(path).unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            tracing::warn!(file = %path.display(), cause = %error, "read AWS's profiles");
        }
        Vec::new()
    });
    // A comment in an older encoding does no harm.
    let text = decode(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into_owned());
    normalise_profiles(&text)
}

/// Fixes the indentation of a profile file. The SDK treats every indented line as a continuation of the setting above.
/// This leaves a line indented only if it is indented further than that setting, as AWS's command line requires. A
/// key's ID, secret and session token are never continued.
fn normalise_profiles(text: &str) -> String {
    let mut tidied = String::new();
    let mut setting_indent = None;
    for line in text.lines() {
        let indent = line.chars().take_while(|c| c.is_whitespace()).count();
        let tidy = normalise_line(line.trim_start());
        let is_key = [ID, SECRET, TOKEN_VARIABLE]
            .iter()
            .any(|name| tidy.to_ascii_uppercase().starts_with(name));
        let is_blank = tidy.is_empty() || tidy.starts_with(['#', ';']);
        if !is_blank && setting_indent.is_some_and(|above| indent > above) {
            tidied.push(' ');
            tidied.push_str(line.trim_start());
        } else if !is_blank {
            setting_indent = (!is_key && !tidy.starts_with('[')).then_some(indent);
            tidied.push_str(&tidy);
        }
        tidied.push('\n');
    }
    tidied
}

/// Removes the quotes and comment of a key's ID, secret or session token. In other settings, quotes have a meaning.
fn normalise_line(line: &str) -> String {
    let Some((label, value)) = line.split_once('=') else {
        return unquote(line);
    };
    let name = unquote(label).to_ascii_uppercase();
    if ![ID, SECRET, TOKEN_VARIABLE].contains(&name.as_str()) {
        return line.to_owned();
    }
    let value = value.split(" #").next().unwrap_or(value);
    // To assume a role, the SDK puts this value into a header unchecked, so control characters are replaced.
    let value = unquote(value).replace(char::is_control, " ");
    if value.is_empty() {
        // The SDK then names the part that is missing.
        return String::new();
    }
    format!("{} = {value}", name.to_ascii_lowercase())
}

const ID: &str = "AWS_ACCESS_KEY_ID";
const SECRET: &str = "AWS_SECRET_ACCESS_KEY";
const TOKEN_VARIABLE: &str = "AWS_SESSION_TOKEN";

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;
    use crate::sys::log::chain;

    fn read(name: &str, bytes: &[u8]) -> Result<String, String> {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(bytes).unwrap();
        read_file(file.path(), name).map_err(|error| chain(&error))
    }

    #[test]
    fn a_key_file_is_read_however_it_was_saved() {
        let utf16 = "\u{feff}GK31\r\n".encode_utf16().flat_map(u16::to_le_bytes);
        assert_eq!(read(ID, &utf16.collect::<Vec<_>>()).as_deref(), Ok("GK31"));
        for saved in [
            "GK31",
            "\u{feff}GK31\r\n\r\n",
            " \"GK31\" \n",
            "\u{200b}GK31\u{a0}",
            "aws_access_key_id = GK31\n",
            "export AWS_SECRET_ACCESS_KEY=s\r\nexport AWS_ACCESS_KEY_ID='GK31'\r\n",
        ] {
            assert_eq!(
                read(ID, saved.as_bytes()).as_deref(),
                Ok("GK31"),
                "{saved:?}"
            );
        }
        for secret in ["a+/b==", "pass wörd,", "# it's"] {
            assert_eq!(read(SECRET, secret.as_bytes()).as_deref(), Ok(secret));
        }
    }

    #[test]
    fn a_bad_key_file_is_refused_without_its_text() {
        for (name, saved, problem) in [
            (ID, "\n", "is empty"),
            (ID, "GK31\nsesame\n", "several lines"),
            (ID, "Key ID: sesame", "a space"),
            (ID, "sesame…", "outside ASCII"),
            (SECRET, "sesame\u{1b}[0m", "control character"),
        ] {
            let error = read(name, saved.as_bytes()).unwrap_err();
            assert!(
                error.contains(problem) && !error.contains("sesame"),
                "{error}"
            );
        }
    }

    #[test]
    fn only_a_line_that_is_indented_further_continues_a_setting() {
        for (saved, expected) in [
            (
                " [a]\n  x = 1\n\n  # c\n  y = 2\n",
                "[a]\nx = 1\n\n\ny = 2\n",
            ),
            (
                "[a]\nx = tool\n\t'a b'\n[b]\n",
                "[a]\nx = tool\n 'a b'\n[b]\n",
            ),
            (
                "  s3 =\n    aws_access_key_id = i\n  y = 2\n",
                "s3 =\n aws_access_key_id = i\ny = 2\n",
            ),
            (
                "aws_access_key_id = i\n  y = 2\n",
                "aws_access_key_id = i\ny = 2\n",
            ),
        ] {
            assert_eq!(normalise_profiles(saved), expected);
        }
    }

    #[test]
    fn a_profile_loses_only_the_quotes_of_its_keys() {
        for (line, expected) in [
            (
                "  AWS_ACCESS_KEY_ID=\"GK31\" # old",
                "aws_access_key_id = GK31",
            ),
            (
                "aws_session_token\u{a0}=\u{a0}t\0",
                "aws_session_token = t ",
            ),
            (
                "credential_process = \"/a b\"",
                "credential_process = \"/a b\"",
            ),
            ("aws_access_key_id = ''", ""),
            ("[default]\u{a0}", "[default]"),
        ] {
            assert_eq!(normalise_line(line), expected);
        }
    }
}
