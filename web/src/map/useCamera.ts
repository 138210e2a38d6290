import { useLayoutEffect, useRef } from "preact/hooks";
import { type Camera, fit, pan, reveal, zoom } from "./camera";
import type { Point, Rect } from "./layout";

/** Below this scale, names are too small to read. Only the user zooms out further. */
const readableScale = 0.62;
const dragThreshold = 5;
const arrows: Record<string, [number, number]> = {
  ArrowLeft: [80, 0],
  ArrowRight: [-80, 0],
  ArrowUp: [0, 80],
  ArrowDown: [0, -80],
};

interface Subject {
  bounds: Rect;
  /** The part that must stay in view, such as the selection. */
  interest?: Rect;
  /** Whether seeing all of the bounds matters more than readable names. */
  whole?: boolean;
}

/** Moves the `world` element within the `screen` element. It sets the transform directly, so nothing renders again. */
class CameraControl {
  private camera: Camera = { x: 0, y: 0, scale: 1 };
  /** Whether the user has moved the camera, which then no longer follows the window's size. */
  private moved = false;
  private dragged = false;
  private readonly pointers = new Map<number, Point>();

  constructor(
    private readonly screen: HTMLElement,
    private readonly world: HTMLElement,
    private readonly subject: () => Subject,
  ) {}

  /** Starts handling input and size changes, and returns a function that stops it. */
  listen(): () => void {
    const abort = new AbortController();
    const { signal } = abort;
    this.screen.addEventListener("wheel", (event) => this.onWheel(event), { signal, passive: false });
    this.screen.addEventListener("keydown", (event) => this.onKeyDown(event), { signal });
    this.screen.addEventListener("focusin", (event) => this.onFocus(event), { signal });
    this.screen.addEventListener("pointerdown", (event) => this.onPointerDown(event), { signal });
    addEventListener("pointermove", (event) => this.onPointerMove(event), { signal });
    for (const type of ["pointerup", "pointercancel"] as const)
      addEventListener(type, (event) => this.pointers.delete(event.pointerId), { signal });
    // A drag ends with a click, which must not change the selection. A click from the keyboard has no detail.
    const ignoreAfterDrag = (event: MouseEvent) => this.dragged && event.detail > 0 && event.stopPropagation();
    this.screen.addEventListener("click", ignoreAfterDrag, { signal, capture: true });

    // A notice above the map changes the height too little to move the map, unlike the list of problems.
    let fitted = this.size;
    const observer = new ResizeObserver(() => {
      if (fitted.width === this.size.width && Math.abs(fitted.height - this.size.height) < 64) return;
      fitted = this.size;
      if (this.moved) this.showInterest();
      else this.reset();
    });
    observer.observe(this.screen);
    return () => {
      abort.abort();
      observer.disconnect();
    };
  }

  reset(): void {
    this.moved = false;
    const { bounds, whole } = this.subject();
    this.set(fit(bounds, this.size, whole ? readableScale / 2 : readableScale));
    this.showInterest();
  }

  showInterest(): void {
    const { interest } = this.subject();
    if (interest) this.set(reveal(this.camera, interest, this.size));
  }

  showAll(): void {
    this.move(fit(this.subject().bounds, this.size, 0.1));
  }

  zoomBy(factor: number, at: Point = { x: this.size.width / 2, y: this.size.height / 2 }): void {
    this.move(zoom(this.camera, factor, at));
  }

  private get size() {
    return { width: this.screen.clientWidth, height: this.screen.clientHeight };
  }

  private set(camera: Camera): void {
    this.camera = camera;
    this.world.style.transform = `translate(${camera.x}px, ${camera.y}px) scale(${camera.scale})`;
  }

  private move(camera: Camera): void {
    this.moved = true;
    this.set(camera);
  }

  private pointOf(event: MouseEvent): Point {
    const { left, top } = this.screen.getBoundingClientRect();
    return { x: event.clientX - left, y: event.clientY - top };
  }

  private onWheel(event: WheelEvent): void {
    event.preventDefault();
    const pixels = event.deltaY * (event.deltaMode === WheelEvent.DOM_DELTA_PIXEL ? 1 : 30);
    // A pinch on a touchpad arrives as small wheel events with the Control key.
    this.zoomBy(Math.exp(-Math.max(-120, Math.min(120, pixels * (event.ctrlKey ? 6 : 1))) / 600), this.pointOf(event));
  }

  private onKeyDown(event: KeyboardEvent): void {
    if (event.ctrlKey || event.metaKey || event.altKey) return;
    const step = arrows[event.key];
    if (step) this.move(pan(this.camera, ...step));
    else if (event.key === "+" || event.key === "=") this.zoomBy(1.25);
    else if (event.key === "-") this.zoomBy(0.8);
    else if (event.key === "0") this.showAll();
    else return;
    event.preventDefault();
  }

  private onFocus({ target }: FocusEvent): void {
    if (!(target instanceof HTMLElement) || !this.world.contains(target) || !target.matches(":focus-visible")) return;
    const [part, origin] = [target.getBoundingClientRect(), this.screen.getBoundingClientRect()];
    const onScreen = { x: part.x - origin.x, y: part.y - origin.y, width: part.width, height: part.height };
    const { x, y } = reveal({ x: 0, y: 0, scale: 1 }, onScreen, this.size);
    this.set(pan(this.camera, x, y));
  }

  private onPointerDown(event: PointerEvent): void {
    if (event.button !== 0) return;
    if (this.pointers.size === 0) this.dragged = false;
    this.pointers.set(event.pointerId, this.pointOf(event));
  }

  private onPointerMove(event: PointerEvent): void {
    const before = this.pointers.get(event.pointerId);
    if (!before) return;
    const now = this.pointOf(event);
    const distance = (a: Point, b: Point) => Math.hypot(a.x - b.x, a.y - b.y);
    if (!this.dragged && distance(before, now) < dragThreshold) return;
    this.dragged = true;
    this.pointers.set(event.pointerId, now);
    const other = [...this.pointers].find(([id]) => id !== event.pointerId)?.[1];
    if (other) this.zoomBy(distance(now, other) / Math.max(1, distance(before, other)), other);
    else this.move(pan(this.camera, now.x - before.x, now.y - before.y));
  }
}

/** Provides panning and zooming. The camera is reset when `serial` changes, and follows each new `selection`. */
export function useCamera(subject: Subject, serial: string, selection: string) {
  const screen = useRef<HTMLDivElement>(null);
  const world = useRef<HTMLDivElement>(null);
  const control = useRef<CameraControl | null>(null);
  const latest = useRef(subject);
  latest.current = subject;

  useLayoutEffect(() => {
    if (screen.current && world.current)
      control.current = new CameraControl(screen.current, world.current, () => latest.current);
    return control.current?.listen();
  }, []);
  useLayoutEffect(() => control.current?.reset(), [serial]);
  useLayoutEffect(() => control.current?.showInterest(), [selection]);
  return { screen, world, control };
}
