//! Files in etcd's format that are cut or damaged, and sound ones with unusual content.

use super::etcd_files::{leaf, read_etcd};
use super::*;
use crate::bolt::Writer;
use crate::summary::Summarizer;
use holdfast_base::fuzz::mutations;

const PAGE_BYTES: usize = 4_096;
/// The first page that a [`Writer`] fills: the leaf of the first bucket.
const FIRST_LEAF: usize = 3 * PAGE_BYTES;
/// Revision 2, as etcd stores it.
const REVISION: &[u8] = b"\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\0";

/// A file of bbolt in which each of these buckets has one pair.
fn bolt_file(buckets: &[(&'static str, &[u8], &[u8])]) -> Vec<u8> {
    let run = |mut writer: Writer| {
        for (name, key, value) in buckets {
            writer.put(key, value.len(), |out| out.extend(*value));
            writer.end_bucket(name);
        }
        (writer.finish(), writer.take())
    };
    run(Writer::write(run(Writer::plan()).0)).1
}

/// A file of etcd with one more bucket, whose pair is the only one in [`FIRST_LEAF`].
fn etcd_file(bucket: &'static str, key: &[u8], value: &[u8]) -> Vec<u8> {
    let put = b"\x0a\x01k\x10\x02\x18\x02\x20\x01\x2a\x01v\x30\x07";
    bolt_file(&[(bucket, key, value), ("key", REVISION, put)])
}

fn refusal(file: &[u8]) -> String {
    read_etcd(file).err().expect("the file is refused").to_string()
}

#[test]
fn a_cut_snapshot_of_etcd_is_restored_only_on_request() {
    let mut scene = Fixture::new();
    for missing in [1, HASH_BYTES - 1, HASH_BYTES] {
        let cut = scene.file(&ETCD[..ETCD.len() - missing]);
        let refused = attempt(&cut, DEFAULT, &scene.member()).expect_err("no hash").to_string();
        assert!(refused.contains("truncated") && inspect(&cut).is_err(), "{missing}: {refused}");
        restore(&cut, Plan { check_hash: false, ..Plan::default() }, &scene.member(), &mut |_| {})
            .expect("on request");
    }
    let shorter = (0..ETCD.len()).step_by(512).map(|length| ETCD[..length].to_vec());
    for file in shorter.chain([[ETCD, b"\n"].concat()]) {
        assert!(Archive::open(&scene.file(&file), true).is_err(), "{} bytes", file.len());
    }
}

#[test]
fn a_name_that_is_not_utf_8_is_reported_and_not_called_damage() {
    for (file, named) in [
        (etcd_file("authUsers", b"j\xfcrgen", b"\x0a\x06j\xfcrgen"), r#"user "j\xfcrgen""#),
        (etcd_file("authUsers", b"a", b"\x0a\x01a\x1a\x02r\xfc"), r#"role "r\xfc""#),
        (etcd_file("authRoles", b"r\xfc", b"\x0a\x02r\xfc"), r#"role "r\xfc""#),
    ] {
        let refused = refusal(&file);
        assert!(refused.contains(named) && !refused.contains("damaged"), "{refused}");
    }
    assert!(refusal(&etcd_file("authUsers", b"a", b"\x0a\x01b")).contains("damaged"));
}

/// The db of a member has no hash, so its structure is all that can be checked.
#[test]
fn damage_that_would_hide_or_multiply_pairs_is_found() {
    let sound = etcd_file("auth", b"authEnabled", &[1]);
    assert!(read_etcd(&sound).is_ok());
    let changed = |at: usize, bytes: &[u8]| {
        let mut file = sound.clone();
        file[at..at + bytes.len()].copy_from_slice(bytes);
        refusal(&file)
    };
    let root = sound.len() - PAGE_BYTES;
    let pair = |key: u8| (0, vec![key], vec![0; 2_000]);
    // The first value reaches to the end of the page.
    let mut overlapping = leaf(3, &[pair(1), pair(2)]);
    overlapping[28..32].copy_from_slice(&4_047_u32.to_le_bytes());
    for (refused, what) in [
        (changed(FIRST_LEAF + 16, &[1]), "marked as a bucket"),
        (changed(root + 16, &[0]), "outside of all buckets"),
        (changed(FIRST_LEAF + 8, &[1, 0, 0, 0]), "without children"),
        (changed(FIRST_LEAF, &leaf(3, &[pair(2), pair(1)])), "out of order"),
        (changed(FIRST_LEAF, &overlapping), "overlap"),
        (refusal(&bolt_file(&[("meta", b"term", &[0; 8])])), "not an etcd database"),
    ] {
        assert!(refused.contains(what), "{what}: {refused}");
    }
}

/// An inserted byte would move all later pages. So a mutation is one page, after the numbers of its file and its page.
#[test]
fn a_mutated_page_gives_an_error_or_no_more_than_the_file_holds() {
    // These values need overflow pages and a branch.
    let mut member = with_lock();
    for key in ["a", "b"] {
        member.apply(Command::put(put(key, &"v".repeat(PAGE_BYTES))));
    }
    let files = [
        in_etcd_format(&member.machine),
        etcd_file("lease", b"7", b"\x08\x07\x10\x3c\x18\x05"),
        etcd_file("meta", b"finishedCompactRev", REVISION),
        etcd_file("auth", b"authRevision", &[1; 8]),
        etcd_file("authUsers", b"u", b"\x0a\x01u\x12\x01p\x1a\x01r\x22\x02\x08\x01"),
        etcd_file("authRoles", b"r", b"\x0a\x01r\x12\x08\x08\x02\x12\x01a\x1a\x01b"),
    ];
    assert!(files.iter().all(|file| read_etcd(file).is_ok()));
    let mut seeds = Vec::new();
    for (file, bytes) in files.iter().enumerate() {
        for (number, page) in bytes.as_chunks::<PAGE_BYTES>().0.iter().enumerate() {
            let used = page.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
            seeds.push([&[file as u8, number as u8], &page[..used]].concat());
        }
    }
    mutations(&seeds, |bytes, _| {
        let [file, number, page @ ..] = bytes else { return };
        let mut bytes = files[usize::from(*file) % files.len()].clone();
        let at = usize::from(*number) % (bytes.len() / PAGE_BYTES) * PAGE_BYTES;
        bytes[at..].iter_mut().zip(page).for_each(|(old, new)| *old = *new);
        let Ok(mut file) = EtcdFile::open(Cursor::new(&bytes), bytes.len() as u64) else { return };
        let (mut summarizer, mut read_bytes) = (Summarizer::default(), 0);
        let read = file.read(|pair| {
            read_bytes += pair.1.len();
            Ok::<(), Box<dyn std::error::Error>>(summarizer.add(&pair)?)
        });
        assert!(read_bytes <= bytes.len());
        if let (Ok(()), Ok((summary, _))) = (read, summarizer.finish()) {
            assert!(summary.keys <= read_bytes);
        }
    });
}
