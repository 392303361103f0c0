"""Times every feature through every interface that offers it, on a small and a large input. Linux only.

    ./dev bench features
    ./dev bench features --only 'scan.*/(http|python)'

A case is named FEATURE/INTERFACE. One that fails, or gives a wrong result, makes the exit code 1.
"""
