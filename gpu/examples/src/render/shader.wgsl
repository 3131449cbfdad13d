// A camera that circles a model. Instance 0 is the geometry, and instance 1 is its shadow.

struct Camera {
    angle: f32,
    aspect_ratio: f32,
}

@group(0) @binding(0) var<uniform> camera: Camera;
@group(0) @binding(1) var color: texture_2d<f32>;
@group(0) @binding(2) var color_sampler: sampler;

// The direction toward the light.
const LIGHT = vec3f(0.36, 0.8, 0.48);
// The floor is at height 0.
const SHADOW_HEIGHT = 0.002;
const SKY = vec3f(0.55, 0.7, 0.9);

struct Fragment {
    @builtin(position) position: vec4f,
    @location(0) normal: vec3f,
    @location(1) uv: vec2f,
    @location(2) to_eye: vec3f,
    @location(3) @interpolate(flat) is_shadow: u32,
}

@vertex
fn project(
    @location(0) position: vec3f,
    @location(1) normal: vec3f,
    @location(2) uv: vec2f,
    @builtin(instance_index) is_shadow: u32,
) -> Fragment {
    let world = position - f32(is_shadow) * LIGHT * (position.y - SHADOW_HEIGHT) / LIGHT.y;
    let eye = vec3f(3.2 * sin(camera.angle), 1.9, 3.2 * cos(camera.angle));
    let forward = normalize(vec3f(0.0, 0.8, 0.0) - eye);
    let right = normalize(cross(forward, vec3f(0.0, 1.0, 0.0)));
    let view = (world - eye) * mat3x3f(right, cross(right, forward), forward);
    let clip = vec4f(2.5 * view.x / camera.aspect_ratio, 2.5 * view.y, view.z - 0.5, view.z);
    return Fragment(clip, normal, uv, eye - world, is_shadow);
}

@fragment
fn shade(in: Fragment) -> @location(0) vec4f {
    let albedo = textureSample(color, color_sampler, in.uv).rgb;
    // Light both sides, because OBJ files do not agree on the winding order.
    let normal = normalize(faceForward(in.normal, -in.to_eye, in.normal));
    let diffuse = max(dot(normal, LIGHT), 0.0);
    let specular = pow(max(dot(normal, normalize(LIGHT + normalize(in.to_eye))), 0.0), 60.0);
    let lit = albedo * (0.25 + 0.75 * diffuse) + 0.4 * specular;
    let fog = smoothstep(4.0, 16.0, length(in.to_eye));
    return vec4f(mix(select(lit, vec3f(0.1, 0.11, 0.14), in.is_shadow == 1), SKY, fog), 1.0);
}
