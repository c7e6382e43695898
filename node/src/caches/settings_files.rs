//! Reads and writes the settings files of caches. The settings exist nowhere else, so each file has a backup copy
//! that is read if the file is damaged.

use std::path::Path;

use attic_store::CacheName;
use serde::de::Error;

use crate::caches::settings::CacheSettings;
use crate::caches::{CacheError, CacheRegistry};
use crate::sys::file::{FileError, FileSecrecy, read_file, remove_file, replace_file};
use crate::sys::log::chain;

impl CacheRegistry {
    /// Reads the settings, or their backup copy if the file is damaged. A good file refreshes the copy.
    pub(super) fn read_settings(&self, name: &CacheName) -> Result<CacheSettings, CacheError> {
        match read(&self.dir.cache_settings(name)) {
            Err(error @ CacheError::Settings { .. }) => {
                // Leave the file alone: it may be a manual edit with a typo.
                let cause = chain(&error);
                let settings = read(&self.dir.cache_settings_copy(name)).or(Err(error))?;
                tracing::warn!(cache = %name, cause, "the settings of a cache are damaged: their copy is used");
                Ok(settings)
            }
            // An earlier version may have changed the file without updating the copy.
            read => read.inspect(|settings| self.write_copy(name, settings)),
        }
    }

    pub(super) fn write_settings(
        &self,
        name: &CacheName,
        settings: &CacheSettings,
    ) -> Result<(), FileError> {
        let file = self.dir.cache_settings(name);
        replace_file(&file, &to_toml(settings), FileSecrecy::Public)?;
        self.write_copy(name, settings);
        Ok(())
    }

    /// Writes the backup copy, best effort.
    fn write_copy(&self, name: &CacheName, settings: &CacheSettings) {
        let file = self.dir.cache_settings_copy(name);
        let text = to_toml(settings);
        if read_file(&file).is_ok_and(|copy| copy == text) {
            return;
        }
        if let Err(error) = replace_file(&file, &text, FileSecrecy::Public) {
            tracing::debug!(cache = %name, cause = chain(&error), "write backup of cache settings");
        }
    }

    pub(super) fn remove_settings(&self, name: &CacheName) -> Result<(), FileError> {
        remove_file(&self.dir.cache_settings(name))?;
        remove_file(&self.dir.cache_settings_copy(name))
    }
}

fn read(path: &Path) -> Result<CacheSettings, CacheError> {
    let settings = match read_file(path) {
        Err(error) if error.is_damage() => Err(toml::de::Error::custom(chain(&error))),
        // An empty file would parse as the defaults, which would make a private cache public.
        Ok(text) if text.trim().is_empty() => Err(toml::de::Error::custom("it is empty")),
        text => toml::from_str(&text?),
    };
    settings.map_err(|source| CacheError::Settings {
        path: path.to_owned(),
        source: Box::new(source),
    })
}

fn to_toml(settings: &CacheSettings) -> String {
    toml::to_string(settings).expect("settings are plain texts, numbers and lists")
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::api::CachePatch;
    use crate::config::data_dir::DataDir;

    #[test]
    fn damaged_settings_are_read_from_their_copy() {
        let tmp = tempfile::tempdir().unwrap();
        let dir = DataDir::new(tmp.path());
        dir.create().unwrap();
        let name: CacheName = "main".parse().unwrap();
        let patch = |priority| CachePatch {
            public: Some(false),
            priority: Some(priority),
            ..CachePatch::default()
        };
        let caches = CacheRegistry::load(dir.clone()).unwrap();
        caches.create(&name, &patch(7), None).unwrap();
        let file = dir.cache_settings(&name);
        let copy = dir.cache_settings_copy(&name);
        // Edit only the main file, as an earlier version would.
        let changed = fs::read_to_string(&file).unwrap().replace("= 7", "= 8");
        fs::write(&file, changed).unwrap();
        CacheRegistry::load(dir.clone()).unwrap();
        for damaged in [&b""[..], b"public = fa", b"\0\0\0\0", b"\xff\xfe\xfd"] {
            fs::write(&file, damaged).unwrap();
            let cache = CacheRegistry::load(dir.clone())
                .unwrap()
                .find("main")
                .unwrap();
            assert_eq!((cache.settings.public, cache.settings.priority), (false, 8));
            assert_eq!(fs::read(&file).unwrap(), damaged);
        }
        fs::write(&copy, "").unwrap();
        let error = CacheRegistry::load(dir.clone()).err().unwrap().to_string();
        assert!(error.contains("main.toml holds no settings"), "{error}");
    }
}
