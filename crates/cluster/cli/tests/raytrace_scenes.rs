//! Tests how `plurix demo raytrace` reports missing and malformed scene files.
use crate::common::{Scratch, assert_fails, fails, output, write_file};

const VIEW: &str = "v\nfrom 0 0 9\nat 0 0 0\nup 0 1 0\nangle 40\nhither 1\nresolution 8 6\n";

/// Asserts that rendering a scene file with this name and content fails, with an error that
/// contains the path, the line number if given, and `message`.
#[track_caller]
fn assert_rejected(name: &str, text: &str, line: Option<u32>, message: &str) {
    let dir = Scratch::new();
    let scene = write_file(&dir, name, text.as_bytes());
    let at = line.map_or(String::new(), |line| format!(":{line}: "));
    let location = format!("{scene}{at}");
    let picture = dir.join("picture.png");
    let (scene, out) = (scene.display(), picture.display());
    let refused = output(&format!("demo raytrace --scene {scene} --out {out}"));
    assert_fails(&refused, 1, &[&location, message]);
    assert!(!picture.exists());
}

#[test]
fn malformed_nff_file_is_reported_with_line_number() {
    for (text, line, message) in [
        ("v\nfrom 0 0 9\nat 0 0 zero\n", 3, "'zero'"),
        (&format!("{VIEW}s 0 0\n"), 8, "end of the file"),
        (&format!("{VIEW}p 99999999\n0 0 0\n"), 8, "polygon"),
        (&VIEW.replace("8 6", "0 6"), 1, "0x6"),
        ("\u{1}\u{2}ELF\0\0", 1, "one of v, b"),
        ("", 1, "viewpoint"),
    ] {
        assert_rejected("a.nff", text, Some(line), message);
    }
}

#[test]
fn malformed_obj_file_is_reported_with_line_number() {
    let vertices = "# a comment\nv 0 0 0\nv 1 0 0\nv 0 1 0\n";
    for (faces, line, message) in [
        ("\nf 1 2 9\n", 6, "out of bounds"),
        ("f 1 2 -4\n", 5, "out of bounds"),
        ("f 1 2 three\n", 5, "face"),
        ("f 1 2 0\n", 5, "out of bounds"),
        ("f 1//7 2//7 3//7\n", 5, "out of bounds"),
        ("v 1 x 0\nf 1 2 3\n", 5, "position"),
        ("v 1 0\nf 1 2 2\n", 5, "position"),
    ] {
        assert_rejected("a.obj", &format!("{vertices}{faces}"), Some(line), message);
    }
    assert_rejected("a.obj", "v 1 2 3\n", None, "no faces");
}

#[test]
fn missing_or_unsupported_scene_is_reported() {
    for name in ["/nonexistent/a.nff", "/nonexistent/a.obj"] {
        let missing = output(&format!("demo raytrace --out picture.png --scene {name}"));
        assert_fails(&missing, 1, &[name, "No such file"]);
    }
    let dir = Scratch::new();
    let directory = dir.join("a.obj");
    std::fs::create_dir(&directory).unwrap();
    let line = format!("demo raytrace --out picture.png --scene {directory}");
    fails(&line, 1, &[&directory.to_string(), "directory"]);
    assert_rejected("a.txt", "", None, ".nff or .obj");
}

#[test]
fn unwritable_output_is_rejected_before_rendering() {
    let dir = Scratch::new();
    let out = dir.join("missing/picture.png");
    let heap = dir.join("heap");
    let refused = output(&format!("demo raytrace --size 1 --dir {heap} --out {out}"));
    assert_fails(&refused, 1, &["missing/picture.png", "No such file"]);
    assert!(!heap.exists(), "the run was started");
}
