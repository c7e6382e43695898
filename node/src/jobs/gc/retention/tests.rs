//! Tests when paths expire, and which requests count as a use of a path.

use attic_store::PathInfo;
use attic_store::record::PathRow;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::*;
use crate::caches::nar_file::NarFileName;
use crate::caches::settings::CacheSettings;
use crate::config::{Config, ConfigSources};
use crate::node::Node;

/// Unpublished reads never cause a path to expire early.
#[test]
fn no_path_expires_before_its_period_is_over() {
    let now = 1_800_000_000;
    for hours in [1, 2, 5, 24, 24 * 7, 24 * 30, 24 * 365] {
        let period = hours * HOUR;
        let margin = announce_lag(period);
        assert!(margin <= 25 * HOUR && margin < period);
        let last_announced = now - period.as_secs() - margin.as_secs();
        assert_eq!(expires_before(now, period), last_announced);
        // Worst case: a read just too early to be published.
        let read = last_announced + touch_interval(period).as_secs();
        let announced = read + announce_every(period).as_secs();
        assert!(announced <= now - period.as_secs(), "{hours}");
    }
    assert_eq!(expires_before(now, Duration::from_secs(4)), now - 7);
    assert_eq!(expires_before(now, Duration::from_secs(1)), now - 2);
    let longest = CacheSettings {
        retention_period: Some(u64::MAX),
        ..CacheSettings::default()
    };
    let longest = longest.retention(Duration::ZERO).unwrap();
    assert_eq!(expires_before(now, longest), 0);
    assert_eq!(expires_before(10, HOUR), 0);
}

/// A node with paths that were pushed long ago and share a NAR.
struct OldPathsFixture {
    _dir: tempfile::TempDir,
    node: Node,
    rows: Vec<PathRow>,
}

impl OldPathsFixture {
    async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path().join("data").display().to_string();
        let flags = vec![
            ("data-dir", data_dir),
            ("http.listen", "127.0.0.1:0".to_owned()),
        ];
        let config = Config::load(&ConfigSources::from_flags(flags)).unwrap();
        let node = Node::start(config).await.unwrap();
        let store = &node.services().local.store;
        let lease = store.lease();
        let mut nar = Vec::new();
        let mut writer = attic_store::nar::NarWriter::new(|bytes: &[u8]| nar.extend(bytes));
        writer.regular(false, 1).unwrap();
        writer.contents(b"x").unwrap();
        writer.finish().unwrap();
        let nar = store.import(&lease, &mut &nar[..]).unwrap();
        let row = |number: u8| PathRow {
            cache: "main".parse().unwrap(),
            info: PathInfo {
                path: format!("{number:032}-p").parse().unwrap(),
                nar_hash: nar.nar_hash,
                nar_size: nar.nar_size,
                references: [].into(),
                deriver: None,
                ca: None,
                signatures: Vec::new(),
                other_lines: Default::default(),
            },
            published_at: 1000,
            pushed_at: 1000,
            pushers: Default::default(),
        };
        let rows: Vec<_> = (1..3).map(row).collect();
        store.publish(rows.clone()).unwrap();
        let _dir = dir;
        Self { _dir, node, rows }
    }

    /// Requests a file and returns, per path, whether it now counts as used.
    async fn used_after(&self, method: &str, file: &str) -> Vec<bool> {
        let mut stream = TcpStream::connect(self.node.tcp_address()).await.unwrap();
        let request = format!(
            "{method} /main/{file} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await.unwrap();
        assert!(response.starts_with(b"HTTP/1.1 200"), "{file}");
        let store = &self.node.services().local.store;
        let rows = self.rows.iter();
        rows.map(|row| store.accessed_at(row).unwrap() > 1000)
            .collect()
    }
}

/// Nix caches a narinfo for 30 days, so NAR downloads must count as uses.
#[tokio::test]
async fn reading_a_nar_is_a_use_of_each_path_that_has_it() {
    let fixture = OldPathsFixture::new().await;
    let nar = NarFileName::canonical(&fixture.rows[0].info.nar_hash).url();
    let used = fixture.used_after("GET", "nix-cache-info").await;
    assert_eq!(used, [false, false]);
    assert_eq!(fixture.used_after("GET", &nar).await, [true, true]);
}

#[tokio::test]
async fn requesting_a_narinfo_is_a_use_of_its_path() {
    let fixture = OldPathsFixture::new().await;
    let narinfo = format!("{}.narinfo", fixture.rows[1].info.path.hash());
    assert_eq!(fixture.used_after("HEAD", &narinfo).await, [false, true]);
}
