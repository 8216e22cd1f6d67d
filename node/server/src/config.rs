//! Merges the layers of the configuration: file, environment, command line.

use std::{ffi::OsString, path::Path};

use everlog_common::config::{Config, Error};
use everlog_raft::data_dir::DataDir;
use everlog_util::text;
use toml::{Table, Value};

/// The prefix of the environment variables that set configuration keys.
const ENVIRONMENT_PREFIX: &str = "EVERLOG__";

/// [Merges](merge) the layers, and validates the result.
pub fn load(
    file: Option<&Path>,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    assignments: &[String],
) -> Result<Config, Error> {
    let config = merge(file, environment, assignments)?;
    config.validate()?;
    Ok(config)
}

/// Reads the file if there is one, and overrides it with the environment and then with the
/// assignments `a.b=value`. The shard count defaults to that of the data directory.
pub fn merge(
    file: Option<&Path>,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    assignments: &[String],
) -> Result<Config, Error> {
    let mut table = match file {
        Some(path) => parse(&text::read(path)?, &path.display().to_string())?,
        None => Table::new(),
    };

    for (name, value) in environment {
        let name = name.to_string_lossy();
        if let Some(rest) = name.strip_prefix(ENVIRONMENT_PREFIX) {
            let value = value.to_str().ok_or_else(|| Error::NotUnicode(name.to_string()))?;
            // Only the keys under `dynamic` contain capitals.
            let key = match rest.split_once("__") {
                Some((section, name)) if section.eq_ignore_ascii_case("dynamic") => {
                    format!("dynamic.{name}")
                }
                _ => rest.to_lowercase().replace("__", "."),
            };
            set(&mut table, &key, scalar(value), "the environment")?;
        }
    }

    for assignment in assignments {
        let (key, value) =
            assignment.split_once('=').ok_or_else(|| Error::NotAnAssignment(assignment.clone()))?;
        set(&mut table, key.trim(), scalar(value.trim()), "the command line")?;
    }

    let has = |section: &str, key: &str| table.get(section).is_some_and(|it| it.get(key).is_some());
    let has_api = has("api", "listen");
    let has_peer = has("peer", "listen");
    let has_shards = has("raft", "shards");
    let mut config: Config = Value::Table(table).try_into().map_err(|error| Error::Parse {
        origin: "configuration".to_owned(),
        message: error.to_string(),
    })?;

    // A node listens on its address in `peers`, unless `listen` is set.
    if let Some(me) = config.peers.iter().find(|peer| peer.id == config.node_id) {
        if !has_api && let Ok(address) = me.api.parse() {
            config.api.listen = address;
        }
        if !has_peer && let Ok(address) = me.peer.parse() {
            config.peer.listen = address;
        }
    }

    // Whoever opens a directory that cannot be read reports that.
    if !has_shards && let Ok(Some(shards)) = DataDir::shards_of(&config.data_dir) {
        config.raft.shards = shards;
    }
    Ok(config)
}

fn parse(text: &str, origin: &str) -> Result<Table, Error> {
    // Also parse it as a `Config`, so that an error names the line of the file.
    let wrong = |message: String| Error::Parse { origin: origin.to_owned(), message };
    toml::from_str::<Config>(text).map_err(|error| wrong(error.to_string()))?;
    toml::from_str(text).map_err(|error| wrong(error.to_string()))
}

/// Sets the value at a dotted key. Under `dynamic` the rest is one key, including dots.
fn set(table: &mut Table, key: &str, value: Value, origin: &'static str) -> Result<(), Error> {
    let mut at = table;
    let mut rest = key;
    while let Some((section, after)) = rest.split_once('.') {
        let entry = at.entry(section).or_insert_with(|| Value::Table(Table::new()));
        at = entry.as_table_mut().ok_or_else(|| Error::NotASection {
            key: key.to_owned(),
            origin,
            part: section.to_owned(),
        })?;
        rest = after;
        if section == "dynamic" {
            break;
        }
    }

    // Accept a key in quotes, as in the file.
    let name = rest.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(rest);
    at.insert(name.to_owned(), value);
    Ok(())
}

/// Parses a TOML value, such as a number, a boolean or an array. Anything else is a string.
fn scalar(text: &str) -> Value {
    toml::from_str::<Table>(&format!("value = {text}"))
        .ok()
        .and_then(|mut table| table.remove("value"))
        .unwrap_or_else(|| Value::String(text.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shard_count_defaults_to_that_of_the_data_directory() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = format!("data_dir='{}'", root.path().display());
        let shards = |more: &[String]| {
            let assignments = [std::slice::from_ref(&data_dir), more].concat();
            load(None, [], &assignments).unwrap().raft.shards
        };
        assert_eq!(shards(&[]), 16);

        DataDir::open(root.path(), Config::default().node_id, 2)
            .unwrap()
            .mark_initialized()
            .unwrap();
        assert_eq!(shards(&[]), 2);
        assert_eq!(shards(&["raft.shards=16".to_owned()]), 16, "which the node then rejects");
    }

    fn environment(pairs: &[(&str, &str)]) -> Vec<(OsString, OsString)> {
        pairs.iter().map(|(name, value)| (name.into(), value.into())).collect()
    }

    #[test]
    fn only_a_variable_of_everlog_must_be_utf_8() {
        let latin_1 = || std::os::unix::ffi::OsStringExt::from_vec(b"andr\xe9".to_vec());
        load(None, [("AUTHOR".into(), latin_1()), (latin_1(), "1".into())], &[]).expect("loads");
        let own = load(None, [("EVERLOG__NAME".into(), latin_1())], &[]);
        assert!(matches!(own, Err(Error::NotUnicode(name)) if name == "EVERLOG__NAME"));
    }

    #[test]
    fn the_file_may_be_in_utf_16() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let units = "\u{feff}[raft]\r\nshards = 4\r\n".encode_utf16();
        std::fs::write(&file, Vec::from_iter(units.flat_map(u16::to_le_bytes))).expect("written");
        assert_eq!(load(Some(file.path()), [], &[]).expect("loads").raft.shards, 4);
    }

    #[test]
    fn later_layers_win() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), "node_id = 2\n[raft]\nshards = 4\nheartbeat_ms = 100\n")
            .expect("written");
        let config = load(
            Some(file.path()),
            environment(&[
                ("EVERLOG__RAFT__SHARDS", "8"),
                ("OTHER", "1"),
                ("EVERLOG__LOG__LEVEL", "debug"),
            ]),
            &["raft.shards=3".to_owned(), "dynamic.limit.blobSize.error=100".to_owned()],
        )
        .expect("loads");
        assert_eq!(
            (config.node_id.get(), config.raft.shards, config.raft.heartbeat_ms),
            (2, 3, 100)
        );
        assert_eq!(config.log.level, "debug");
        assert_eq!(config.dynamic["limit.blobSize.error"].as_integer(), Some(100));
    }

    #[test]
    fn a_node_listens_on_its_address_in_peers() {
        let peers =
            r#"peers=[{ id = 2, peer = "127.0.0.1:7302", api = "127.0.0.1:7202" }]"#.to_owned();
        let mut given = vec![peers, "node_id=2".to_owned()];
        let config = load(None, [], &given).expect("loads");
        assert_eq!((config.api.listen.port(), config.peer.listen.port()), (7202, 7302));
        given.push("peer.listen=127.0.0.1:7399".to_owned());
        let config = load(None, [], &given).expect("loads");
        assert_eq!((config.api.listen.port(), config.peer.listen.port()), (7202, 7399));
    }

    #[test]
    fn quotes_around_a_key_are_not_part_of_it() {
        let config =
            load(None, [], &["dynamic.\"limit.blobSize.error\"=5".to_owned()]).expect("loads");
        assert_eq!(config.dynamic["limit.blobSize.error"].as_integer(), Some(5));
    }

    #[test]
    fn unknown_keys_are_errors_in_every_layer() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), "[raft]\nshardz = 4\n").expect("written");
        let error = load(Some(file.path()), [], &[]).expect_err("unknown key").to_string();
        assert!(error.contains("shardz"), "{error}");
        let error = load(None, environment(&[("EVERLOG__RAFT__SHARDZ", "4")]), &[])
            .expect_err("unknown")
            .to_string();
        assert!(error.contains("shardz"), "{error}");
        assert!(load(None, [], &["colour=red".to_owned()]).is_err());
        assert!(matches!(load(None, [], &["colour".to_owned()]), Err(Error::NotAnAssignment(_))));
    }

    #[test]
    fn a_value_is_not_a_section() {
        let error = load(None, [], &["node_id.x=1".to_owned(), "node_id.x.y=1".to_owned()])
            .expect_err("not a section");
        assert!(matches!(error, Error::NotASection { .. } | Error::Parse { .. }));
    }
}
