use types::{FileTag, Fork};

use super::*;

fn key(block: u32) -> Key {
    Key::page(FileTag::new(1663, 5, 16384, Fork::Main), block)
}

fn file() -> (Vec<u8>, LayerMeta) {
    let mut encoder = Encoder::new();
    for block in 0..20 {
        for lsn in 1..=3 {
            let bytes = Bytes::from(vec![(block * 3 + lsn) as u8; 3000]);
            encoder.push(
                &key(block * 2),
                Lsn(u64::from(lsn)),
                &if lsn == 1 { Value::Whole(bytes) } else { Value::Delta(bytes) },
            );
        }
    }

    let mut bytes = encoder.take();
    let (rest, meta) = encoder.finish(LayerName { epoch: 1, number: 7 }).unwrap();
    bytes.extend(rest);
    assert_eq!(bytes.len() as u64, meta.size);
    (bytes, meta)
}

/// All versions of a key, read as a layer does.
fn versions(file: &[u8], meta: &LayerMeta, key: Key) -> Result<Vec<crate::Version>, String> {
    let index = Index::decode(&file[meta.index_offset as usize..], meta.index_offset)?;
    let mut search = Search::new(key, Lsn::INVALID);
    let span = search.span(Lsn::MAX);

    if index.may_contain(&key) {
        for block in index.blocks.iter().rev() {
            if Block::decode(&file[block.range.start as usize..block.range.end as usize], block)?
                .search(&mut search, &span)
            {
                break;
            }
        }
    }
    Ok(search.into_versions())
}

#[test]
fn what_is_written_is_read() {
    let (file, meta) = file();
    for block in 0..20 {
        let found = versions(&file, &meta, key(block * 2)).unwrap();
        let lsns: Vec<u64> = found.iter().map(|version| version.lsn.0).collect();
        assert_eq!(lsns, [1, 2, 3]);
        assert!(found.iter().enumerate().all(|(index, version)| version.value.bytes()[..]
            == vec![(block * 3) as u8 + index as u8 + 1; 3000]));
        assert_eq!(versions(&file, &meta, key(block * 2 + 1)).unwrap(), []);
    }
}

/// A flipped or missing byte anywhere gives an error or changes nothing: never another value.
#[test]
fn damage_is_noticed() {
    let (file, meta) = file();
    let good: Vec<_> =
        (0..20).map(|block| versions(&file, &meta, key(block * 2)).unwrap()).collect();
    let mut errors = 0;

    for at in 0..file.len() {
        let mut bad = file.clone();
        bad[at] ^= 0x10;
        for block in [0, 9, 19] {
            match versions(&bad, &meta, key(block * 2)) {
                Ok(found) => assert_eq!(found, good[block as usize], "byte {at}"),
                Err(_) => errors += 1,
            }
        }
    }
    assert!(errors >= file.len(), "each byte matters to somebody");

    for end in meta.index_offset as usize..file.len() {
        assert!(Index::decode(&file[meta.index_offset as usize..end], meta.index_offset).is_err());
    }
}

/// Half of the keys hold nearly all stored bytes, since the others' values are zeros.
#[test]
fn samples_follow_the_stored_bytes() {
    let mut encoder = Encoder::new();
    let noise = |seed: u32| {
        (0..250)
            .flat_map(|n| hash(&key(seed * 250 + n).encode()).to_le_bytes())
            .collect::<Vec<u8>>()
    };

    for block in 0..1000 {
        let old = if block < 500 { vec![0; 2000] } else { noise(block) };
        encoder.push(&key(block), Lsn(1), &Value::Whole(old.into()));
        encoder.push(&key(block), Lsn(2), &Value::Whole(Bytes::new()));
    }
    let (_, meta) = encoder.finish(LayerName { epoch: 1, number: 7 }).unwrap();

    let from = |block| meta.samples_in(&(KeyLsn::new(&key(block), Lsn(0))..KeyLsn::END)).len();
    assert_eq!([0, 500, 750].map(from), [16, 16, 8]);
    assert!(
        meta.samples
            .iter()
            .all(|sample| sample.until == (sample.key_lsn.lsn() == Lsn(1)).then_some(Lsn(2)))
    );
}

proptest::proptest! {
    #[test]
    fn any_bytes_are_survived(bytes: Vec<u8>, length in 0..100_000_u32) {
        let _ = Index::decode(&bytes, 0);

        let block = BlockRef {
            first: KeyLsn([0; KeyLsn::LEN]),
            range: 0..bytes.len() as u64,
            length,
            crc: crc32c::crc32c(&bytes),
        };
        let _ = Block::decode(&bytes, &block);
    }
}
