use types::{BLOCK_SIZE, Fork};

use super::*;
use crate::encode::NewRecord;
use crate::wal::Compression;

const FILE: FileTag = FileTag::new(1663, 5, 16384, Fork::Main);

fn page() -> crate::Page {
    let mut page = [0; BLOCK_SIZE];
    page[12..16].copy_from_slice(&[24, 0, 0, 0x1F]);
    page[0x1F00..].fill(3);
    page
}

fn with_blocks() -> Record {
    let image = BlockImage::of(&page());
    let block = |id, file: FileTag, block, data: &'static [u8]| BlockRef {
        id,
        file,
        block,
        will_init: id == 1,
        data: Bytes::from_static(data),
        image: (id == 2).then(|| image.clone()),
    };
    Record {
        major: Major::V17,
        xid: 777,
        info: 0x30,
        rmid: 11,
        prev: Lsn::INVALID,
        main: vec![9; 200].into(),
        blocks: vec![
            block(0, FILE, 3, b"left"),
            block(1, FILE, 4, b"right page"),
            block(2, FILE.with_fork(Fork::Vm), 0, b""),
            block(5, FileTag::new(1663, 5, 9, Fork::Main), 8, b"other"),
        ],
        origin: None,
        toplevel_xid: None,
    }
}

#[test]
fn a_stored_record_keeps_one_block_and_names_the_others() {
    let record = with_blocks();
    for block in &record.blocks {
        let stored = record.encode_for_block(block.id).unwrap();
        let (back, id) =
            Record::decode_stored(&stored, Major::V17, block.file, block.block).unwrap();

        assert_eq!(id, block.id);
        assert_eq!(back.main, record.main);
        for (found, expected) in back.blocks.iter().zip(&record.blocks) {
            if found.id == id {
                assert_eq!(found, expected);
            } else {
                assert_eq!(
                    (found.id, found.file, found.block, found.will_init),
                    (expected.id, expected.file, expected.block, expected.will_init)
                );
                assert!(found.data.is_empty() && found.image.is_none());
            }
        }

        for length in 0..stored.len().min(240) {
            let _ =
                Record::decode_stored(&stored.slice(..length), Major::V17, block.file, block.block);
        }
    }

    assert_eq!(record.encode_for_block(3), None);
}

/// A stored heap insert costs little more than its tuple: 24 + 20 bytes less than in WAL.
#[test]
fn a_stored_record_is_small() {
    let mut record = with_blocks();
    record.blocks.truncate(1);
    record.main = vec![0; 3].into();
    assert_eq!(record.encode_for_block(0).unwrap().len(), 10 + 3 + "left".len());
}

#[test]
fn images_survive_the_way_through_wal() {
    let image = BlockImage::of(&page());
    let compressed = BlockImage {
        compression: Compression::Lz4,
        data: lz4_flex::block::compress(&image.data).into(),
        apply: false,
        ..image.clone()
    };

    let new = NewRecord::pages(vec![(FILE, 7, image.clone()), (FILE, 8, compressed.clone())]);
    let record = Record::decode(new.encode(Lsn(8)).unwrap().into(), Major::V17).unwrap();

    assert_eq!(record.name(), "XLOG/FPI");
    assert_eq!(
        record.blocks.iter().map(|block| block.image.clone().unwrap()).collect::<Vec<_>>(),
        [image, compressed]
    );

    let (stored, _) =
        Record::decode_stored(&record.encode_for_block(1).unwrap(), Major::V17, FILE, 8).unwrap();
    assert_eq!(stored.blocks[1].image, None, "an image for comparison only is not stored");
}

/// Records whose headers contradict each other, or the record's length, are errors.
#[test]
fn contradictory_headers_are_refused() {
    let record = |content: &[u8]| {
        let mut bytes = vec![0; 24];
        bytes.extend_from_slice(content);
        bytes[0] = bytes.len() as u8;
        Record::decode(bytes.into(), Major::V17)
    };

    assert!(record(&[255, 2, 1, 1]).is_ok());
    for (content, what) in [
        (&[255, 3, 1, 1][..], "main data longer than the record"),
        (&[0, 0x80, 0, 0, 1, 0, 0, 0], "no relation before"),
        (
            &[0, 0x20, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0],
            "data flag without data",
        ),
        (&[0, 0x07, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0], "unknown fork"),
        (&[100, 0], "unknown id"),
        (&[254, 255, 255, 255, 255], "four gigabytes"),
    ] {
        assert!(record(content).is_err(), "{what}");
    }
}
