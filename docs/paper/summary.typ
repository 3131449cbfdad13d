// The figure in the README.

#import "figures.typ": recovery-figure, speed-figure

#set page(width: auto, height: auto, margin: 4mm, fill: white)
#grid(columns: 2, speed-figure(width: 90mm), recovery-figure(width: 95mm, row: 16mm))
