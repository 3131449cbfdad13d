//! Parser for the Neutral File Format (NFF) of Eric Haines' Standard Procedural Databases (*A
//! proposal for standard graphics environments*, IEEE CG&A 1987).
//!
//! All entities are supported: viewpoint, background, lights, fill colors, cones and cylinders
//! (tessellated), spheres, polygons and patches. Polygons are two-sided. A light without a color
//! gets the format's default intensity of 1 / √(number of lights). A file without lights gets one
//! at the viewpoint.

use std::iter::Peekable;
use std::path::Path;

use super::LoadError;
use super::builder::{Scene, SceneBuilder};
use super::cone::Rim;
use super::polygon::CORNERS_MAX;
use super::scene::{COEFFICIENT_MAX, COORDINATE_MAX, Camera, Material};
use super::vector::{Vec3, vec3};
use super::view::{check_camera, check_material};

/// Loads the NFF file at `path`.
pub fn load(path: &Path) -> Result<Scene, LoadError> {
    let file = path.display().to_string();
    match std::fs::read(path) {
        Ok(text) => parse(&file, &text),
        Err(source) => Err(LoadError::Read { file, source }),
    }
}

/// Parses `text` as NFF. `file` is the name used in error messages.
pub fn parse(file: &str, text: &[u8]) -> Result<Scene, LoadError> {
    // Old files have comments that are not valid UTF-8. Everything else is ASCII.
    let text = String::from_utf8_lossy(text);
    let words = text.lines().enumerate().flat_map(|(index, line)| {
        let code = line.split('#').next().unwrap_or_default();
        code.split_whitespace().map(move |word| (index + 1, word))
    });
    Parser {
        file,
        words: words.peekable(),
        line: 1,
        scene: SceneBuilder::default(),
        has_viewpoint: false,
        lights: Vec::new(),
    }
    .parse()
}

struct Parser<'a, I: Iterator<Item = (usize, &'a str)>> {
    file: &'a str,
    words: Peekable<I>,
    /// Line number of the most recently read token.
    line: usize,
    scene: SceneBuilder,
    has_viewpoint: bool,
    /// Light positions and optional colors. The default color depends on the final number of
    /// lights.
    lights: Vec<(Vec3, Option<Vec3>)>,
}

impl<'a, I: Iterator<Item = (usize, &'a str)>> Parser<'a, I> {
    fn parse(mut self) -> Result<Scene, LoadError> {
        while let Some((line, word)) = self.words.next() {
            self.line = line;
            match word {
                "v" => self.viewpoint()?,
                "b" => self.scene.background = self.color()?,
                "l" => self.light()?,
                "f" => self.fill()?,
                "c" => self.cone()?,
                "s" => self.sphere()?,
                "p" => self.polygon(false)?,
                "pp" => self.polygon(true)?,
                _ => return Err(self.syntax("one of v, b, l, f, c, s, p, pp", Some(word))),
            }
        }
        if !self.has_viewpoint {
            return Err(self.syntax("a viewpoint (v)", None));
        }
        let strength = 1.0 / (self.lights.len() as f64).sqrt();
        for (position, color) in self.lights {
            self.scene
                .light(position, color.unwrap_or(Vec3::splat(strength)));
        }
        self.scene.add_default_light();
        let file = self.file.to_owned();
        self.scene
            .build()
            .map_err(|source| LoadError::Scene { file, source })
    }

    fn viewpoint(&mut self) -> Result<(), LoadError> {
        let line = self.line;
        let camera = Camera {
            from: self.keyword("from")?.point()?,
            at: self.keyword("at")?.point()?,
            up: self.keyword("up")?.point()?,
            angle_degrees: self
                .keyword("angle")?
                .number("the angle of view in degrees")?,
            hither: self.keyword("hither")?.number("the hither distance")?,
            width: self.keyword("resolution")?.count("the width in pixels")?,
            height: self.count("the height in pixels")?,
        };
        check_camera(&camera).map_err(|source| {
            let file = self.file.to_owned();
            LoadError::Viewpoint { file, line, source }
        })?;
        self.scene.camera = camera;
        self.has_viewpoint = true;
        Ok(())
    }

    fn light(&mut self) -> Result<(), LoadError> {
        let position = self.point()?;
        // The color is optional. It is present if another token follows on the same line.
        let has_color = matches!(self.words.peek(), Some(&(line, _)) if line == self.line);
        let color = if has_color { Some(self.color()?) } else { None };
        self.lights.push((position, color));
        Ok(())
    }

    fn fill(&mut self) -> Result<(), LoadError> {
        let line = self.line;
        let color = self.color()?;
        let diffuse = self.number("the diffuse coefficient")?;
        let specular = self.number("the specular coefficient")?;
        let material = Material {
            color,
            ambient: 0.0,
            diffuse,
            specular,
            shininess: self.number("the Phong exponent")?,
            reflection: specular,
            transmission: self.number("the transmittance")?,
            refraction_index: self.number("the index of refraction")?,
        };
        if let Err(rule) = check_material(&material) {
            return self.ensure(line, "fill", false, rule);
        }
        self.scene.material(material);
        Ok(())
    }

    fn cone(&mut self) -> Result<(), LoadError> {
        let line = self.line;
        let mut rim = || {
            let center = self.point()?;
            // A negative radius selects the inner surface, but all surfaces are two-sided here.
            let radius = self.number("a radius")?.abs();
            Ok(Rim { center, radius })
        };
        let (base, apex) = (rim()?, rim()?);
        let exists = self.scene.cone(base, apex);
        let rule = "base and apex must differ, and at least one radius must be positive";
        self.ensure(line, "cone", exists, rule)
    }

    fn sphere(&mut self) -> Result<(), LoadError> {
        let line = self.line;
        let center = self.point()?;
        // A negative radius selects the inner surface, but all surfaces are two-sided here.
        let radius = self.number("a radius")?.abs();
        self.ensure(line, "sphere", radius > 0.0, "the radius must not be 0")?;
        self.scene.sphere(center, radius);
        Ok(())
    }

    fn polygon(&mut self, has_normals: bool) -> Result<(), LoadError> {
        let line = self.line;
        let count = self.count("the number of corners")? as usize;
        let in_range = (3..=CORNERS_MAX).contains(&count);
        self.ensure(line, "polygon", in_range, "it must have 3 to 4096 corners")?;
        let (mut corners, mut normals) = (Vec::new(), Vec::new());
        for _ in 0..count {
            corners.push(self.point()?);
            if has_normals {
                normals.push(self.point()?);
            }
        }
        if has_normals {
            self.scene.patch(&corners, &normals);
        } else {
            self.scene.polygon(&corners);
        }
        Ok(())
    }

    fn point(&mut self) -> Result<Vec3, LoadError> {
        let x = self.number("an x coordinate")?;
        let y = self.number("a y coordinate")?;
        Ok(vec3(x, y, self.number("a z coordinate")?))
    }

    fn color(&mut self) -> Result<Vec3, LoadError> {
        let red = self.number("a red component")?;
        let green = self.number("a green component")?;
        let color = vec3(red, green, self.number("a blue component")?);
        let in_range = color.all(|component| (0.0..=COEFFICIENT_MAX).contains(&component));
        let rule = "its components must be 0 to 1e6";
        self.ensure(self.line, "color", in_range, rule)?;
        Ok(color)
    }

    fn number(&mut self, expected: &'static str) -> Result<f64, LoadError> {
        let word = self.word(expected)?;
        match word.parse::<f64>() {
            Ok(number) if number.abs() <= COORDINATE_MAX => Ok(number),
            Ok(_) => Err(self.syntax("a number of magnitude at most 1e12", Some(word))),
            Err(_) => Err(self.syntax(expected, Some(word))),
        }
    }

    fn count(&mut self, expected: &'static str) -> Result<u32, LoadError> {
        let word = self.word(expected)?;
        word.parse().map_err(|_| self.syntax(expected, Some(word)))
    }

    /// Consumes `keyword`, and returns the parser for reading the value that follows.
    fn keyword(&mut self, keyword: &'static str) -> Result<&mut Self, LoadError> {
        match self.word(keyword)? {
            word if word == keyword => Ok(self),
            word => Err(self.syntax(keyword, Some(word))),
        }
    }

    fn word(&mut self, expected: &'static str) -> Result<&'a str, LoadError> {
        let next = self.words.next();
        let (line, word) = next.ok_or_else(|| self.syntax(expected, None))?;
        self.line = line;
        Ok(word)
    }

    fn ensure(
        &self,
        line: usize,
        item: &'static str,
        holds: bool,
        rule: &'static str,
    ) -> Result<(), LoadError> {
        if holds {
            return Ok(());
        }
        Err(LoadError::Invalid {
            file: self.file.to_owned(),
            line,
            item,
            rule,
        })
    }

    fn syntax(&self, expected: &'static str, found: Option<&str>) -> LoadError {
        let found = match found {
            // Truncate the token, which may be very long if the file is binary.
            Some(word) => format!("'{}'", word.chars().take(40).collect::<String>()),
            None => "the end of the file".to_owned(),
        };
        LoadError::Syntax {
            file: self.file.to_owned(),
            line: self.line,
            expected,
            found,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const VIEW: &str = "v\nfrom 0 0 9\nat 0 0 0\nup 0 1 0\nangle 40\nhither 1\nresolution 8 6\n";

    fn parse_str(text: &str) -> Result<Scene, LoadError> {
        parse("a.nff", text.as_bytes())
    }

    #[test]
    fn parses_every_entity() {
        let scene = parse_str(&format!(
            "# comment\n{VIEW}b 0.1 0.2 0.3\nl 1 2 3\nl 4 5 6 0.5 0.6 0.7\n\
             f 1 0.5 0.25 0.8 0.1 20 0.3 1.5 # trailing comment\n\
             s 0 0 0 2\np 4\n0 0 0\n1 0 0\n1 1 0\n0 1 0\n\
             pp 3\n0 0 0 0 0 1\n1 0 0 0 0 1\n0 1 0 0 0 1\n\
             f 0 0 1 1 0 0 0 0\nc\n0 0 0 1\n0 0 1 0\ns 1 1 1 -3\n"
        ))
        .unwrap();
        let parts = scene.parts();
        assert_eq!((scene.camera().width, scene.camera().height), (8, 6));
        assert_eq!(parts.header.background, vec3(0.1, 0.2, 0.3));
        let default = Vec3::splat(1.0 / 2.0_f64.sqrt());
        let intensities: Vec<Vec3> = parts.lights.iter().map(|light| light.intensity).collect();
        assert_eq!(intensities, [default, vec3(0.5, 0.6, 0.7)]);
        let spheres = parts.spheres.iter();
        let mut spheres: Vec<_> = spheres.map(|s| (s.radius, s.material)).collect();
        spheres.sort_by(|a, b| a.0.total_cmp(&b.0));
        assert_eq!(spheres, [(2.0, 0), (3.0, 1)]);
        assert_eq!(parts.triangles.len(), 2 + 1 + 64);
        let glass = Material {
            color: vec3(1.0, 0.5, 0.25),
            ambient: 0.0,
            diffuse: 0.8,
            specular: 0.1,
            shininess: 20.0,
            reflection: 0.1,
            transmission: 0.3,
            refraction_index: 1.5,
        };
        assert_eq!(parts.materials[0], glass);
    }

    #[test]
    fn missing_lights_and_materials_get_defaults() {
        let scene = parse_str(&format!("{VIEW}s 0 0 0 1")).unwrap();
        assert_eq!(scene.parts().lights[0].position, vec3(0.0, 0.0, 9.0));
        assert_eq!(scene.parts().materials, [Material::default()]);
    }

    #[test]
    fn syntax_errors_report_line_and_expected_token() {
        let (end, bounded) = ("the end of the file", "a number of magnitude at most 1e12");
        for (text, line, expected, found) in [
            ("", 1, "a viewpoint (v)", end),
            ("\n\nx", 3, "one of v, b, l, f, c, s, p, pp", "'x'"),
            ("v\nfrom 1 2", 2, "a z coordinate", end),
            ("v from 1 2 3\nto 1 2 3", 2, "at", "'to'"),
            ("b 1 2 # 3", 1, "a blue component", end),
            ("s 0 0\n\n0 one", 3, "a radius", "'one'"),
            ("s 0 0 0 NaN", 1, bounded, "'NaN'"),
            ("s 0 0 1e13 1", 1, bounded, "'1e13'"),
            ("p -3", 1, "the number of corners", "'-3'"),
            ("p 99999999999", 1, "the number of corners", "'99999999999'"),
            ("pp 3\n0 0 0 0 0 1\n1 0 0", 3, "an x coordinate", end),
        ] {
            let message = format!("a.nff:{line}: expected {expected}, found {found}");
            assert_eq!(parse_str(text).unwrap_err().to_string(), message);
        }
    }

    #[test]
    fn invalid_objects_report_their_line() {
        for (text, at, what) in [
            ("\ns 0 0 0 0", 2, "sphere"),
            ("c\n0 0 0 1\n0 0 0 1", 1, "cone"),
            ("p 2\n0 0 0\n1 1 1", 1, "polygon"),
            ("p 4000000000\n0 0 0", 1, "polygon"),
            ("f 1 1 1 1 1 1 0.5 0", 1, "fill"),
            ("f 1 1 1 -1 0 0 0 0", 1, "fill"),
            ("b 0 -1 0", 1, "color"),
        ] {
            let error = parse_str(text).unwrap_err().to_string();
            assert!(
                error.starts_with(&format!("a.nff:{at}: {what}: ")),
                "{error}"
            );
        }
        for (from, to) in [
            ("from 0 0 9", "from 0 0 0"),
            ("up 0 1 0", "up 0 0 0"),
            ("angle 40", "angle 180"),
            ("angle 40", "angle 0"),
            ("hither 1", "hither -1"),
            ("resolution 8 6", "resolution 0 6"),
            ("resolution 8 6", "resolution 8 4000000000"),
        ] {
            let error = parse_str(&VIEW.replace(from, to)).expect_err(to);
            assert!(matches!(error, LoadError::Viewpoint { line: 1, .. }));
        }
    }

    #[test]
    fn missing_file_error_contains_path() {
        let error = load(Path::new("/nonexistent/scene.nff")).unwrap_err();
        assert!(matches!(error, LoadError::Read { file, .. } if file.ends_with("scene.nff")));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(bytes: Vec<u8>) {
            let _ = parse("a.nff", &bytes);
        }

        #[test]
        fn arbitrary_tokens_do_not_panic(
            words in prop::collection::vec(
                prop::sample::select(vec![
                    "v", "from", "at", "up", "angle", "hither", "resolution", "b", "l", "f", "c",
                    "s", "p", "pp", "0", "1", "-1", "3", "0.5", "1e12", "1e-300", "#", "\n",
                ]),
                0..200,
            ),
        ) {
            let _ = parse_str(&format!("{VIEW}{}", words.join(" ")));
        }
    }
}
